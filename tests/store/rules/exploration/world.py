"""One state of the world, and everything that can happen in it.

A world is what the store holds, what each owner believes and has handed in, the requests that were made, what
the destination has accepted, and what people may still do. Owners are numbered by their first claim, so that
two which differ in nothing but their names are one. The moves are what the world does; what a command means
and what an owner does next is asked of the production code.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from store.rules.exploration.ledger import (
    BANK,
    BY_OPERATOR,
    KEY,
    PURGES,
    RUN,
    Due,
    Lapse,
    Later,
    Ledger,
    UndoEnds,
    UsedUp,
    claim_by,
    owner_name,
)
from store.rules.exploration.owners import AS_BEFORE, OTHERWISE, SETTLE, SIGNAL, Case, Moment, Owners
from store.rules.exploration.request_promises import told_again
from store.rules.exploration.safety import check_edge, open_question
from store.rules.exploration.undo_runs import UndoRuns, stored_cents

from effectlog._base.model import EffectState, MarkKind, Policy, RunState
from effectlog._core.attempt.attempt import Stop
from effectlog._core.attempt.stop import Cancelled, Held, Lost, Over, Parked, Released, TimedOut
from effectlog.store import commands as c
from effectlog.store.rules.approvals import id_of, question_of, verdict_of

# What became of a request.
STARTED, READY, FLYING, ACCEPTED, VANISHED, NEVER_MADE = range(6)
MADE = (FLYING, ACCEPTED, VANISHED)
OVER = -1
"""The owner's part is played: its attempt is over, or its process is dead."""

# How the outcome of a handed-in command goes back.
POSTED, AWAITED, ANSWERED, ORPHANED = range(4)


class Request(NamedTuple):
    attempt: int
    operation: int
    """Which operation id: the generation."""
    status: int
    waited_for: bool
    settled: bool
    """Its outcome is recorded, or somebody has decided about it."""
    overtaken: str = ""
    """What made it stale while it had not left: the name of the window that it can go through."""


class Actor(NamedTuple):
    """The owner of one attempt."""

    owner: int
    queue: tuple[tuple[int, int], ...]
    """Commands on their way, in order, each with how its outcome goes back."""
    process: int


class World(NamedTuple):
    rows: int
    holder: int
    """Our own picture of ownership: the attempt that holds a live lease, 0 without one."""
    horizon: int
    """1: no resend any more. 2: the destination has forgotten its keys."""
    actors: tuple[Actor, ...]
    dead: frozenset[int]
    requests: tuple[Request, ...]
    accepted: tuple[int, ...]
    """How many effects the destination has accepted, by operation id."""
    left: tuple[int, ...]
    """How much may still happen: see ``Scope``."""
    said: str = ""
    """What waits have answered to some attempt, or the promise that an owner has broken."""
    misled: bool = False
    """A person has decided the opposite of what the destination had."""


DECISIONS, ACTIONS, LOSSES, DISTURBANCES, UNKNOWNS, SIGNALS, ANSWERS, PAUSES = range(8)


class Scope(NamedTuple):
    """How far to go."""

    case: Case
    attempts: int = 3
    requests: int = 3
    owners: int = 2
    """Owners that are alive and executing at a time."""
    left: tuple[int, ...] = (1, 0, 0, 0, 0)
    """How much may happen: decisions, actions of operators, lost answers, disturbances, unknown answers."""
    signals: int = 0
    """How many are sent from outside, each with a value of its own."""
    answers: int = 0
    """How often people answer a question."""
    pauses: int = 0
    """How often the destination takes no requests for a while."""
    stops: bool = False
    """Those pauses are an operator's, or outages that other runs have noticed."""
    exactly: bool = True
    """Time may stand at the very moment at which a timer ends. A real store's clock goes on."""
    crashes: bool = True
    refusals: bool = True
    same_process: bool = False
    errs: bool = False
    """A person may decide the opposite of what the destination has."""
    actions: tuple[str, ...] = ("cancel", "force cancel", "retry", "force retry", "purge")
    disturbances: tuple[Stop, ...] = (Released(),)


class Move(NamedTuple):
    """What happened, with the store's command where it was one."""

    text: str
    after: World
    command: int = -1
    broken: str = ""
    """The promise that this move breaks."""


class Game:
    """The moves of one scope."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.ledger = Ledger()
        self.owners = Owners(self.ledger, scope.case)
        self.undo_runs = UndoRuns(self.ledger, self.owners.task)
        self.edges: dict[tuple[int, int], str] = {}
        self.facts: dict[int, Facts] = {}
        self._kinds: dict[tuple[int, int], Any] = {}
        self.windows: set[str] = set()
        """The known windows that were found open."""
        self.command = self.ledger.command
        self.lapse, self.due = self.command(Lapse()), self.command(Due())
        self.owner_states = self.owners.states.things
        self.later = self.command(Later(scope.exactly))
        self.used_up, self.has_room = self.command(UsedUp(True)), self.command(UsedUp(False))
        self.resume = self.command(c.PauseLimit(BANK, None))
        self.deduplicates = scope.case.keyed
        # Elsewhere a request that is lost is one that never arrives, and nobody can tell the two apart.
        self.waits_for_silence = scope.case.retention or scope.case.policy == Policy.LOOK_UP

    def begin(self) -> World:
        scope = self.scope
        left = (*scope.left, scope.signals, scope.answers, scope.pauses)
        return World(self.ledger.start, 0, 0, (), frozenset(), (), (0, 0, 0), left)

    def fact(self, rows: int) -> Facts:
        found = self.facts.get(rows)
        if found is None:
            found = self.facts[rows] = facts_of(self.ledger.rows.things[rows])
        return found

    # --- helpers ------------------------------------------------------------------------------

    def apply(self, world: World, command: int) -> tuple[World, Any, str]:
        """Apply a command; the world after it, its outcome, and the promise that this broke."""
        rows, outcome_number = self.ledger.apply(world.rows, command)
        outcome = self.ledger.outcomes.things[outcome_number]
        edge = (world.rows, command)
        broken = self.edges.get(edge)
        if broken is None:
            broken = self.edges[edge] = self._check(world.rows, command, outcome, rows)
        if rows == world.rows:
            return world, outcome, broken
        before, after = self.fact(world.rows), self.fact(rows)
        holder = (
            world.holder if after.running == before.running else (0 if not after.running else after.attempt)
        )
        requests = world.requests
        if before.unsettled and not after.unsettled:
            requests = tuple(r._replace(settled=True) for r in requests)
        return World(rows, holder, *world[2:5], requests, *world[6:]), outcome, broken

    def _check(self, before: int, number: int, outcome: Any, after: int) -> str:
        things, command = self.ledger.rows.things, self.ledger.commands.things[number]
        broken = check_edge(things[before], command, outcome, things[after])
        if broken or not isinstance(command, c.FinishEffect):
            return broken
        # The answer to a record may be lost, and its sender tells it again.
        return told_again(things[after], things[self.ledger.apply(after, number)[0]])

    @staticmethod
    def put(world: World, number: int, actor: Actor) -> World:
        actors = world.actors
        return World(*world[:3], (*actors[: number - 1], actor, *actors[number:]), *world[4:])

    def step(self, world: World, number: int, event: tuple[Any, ...]) -> World:
        """Something happens to an owner: it goes on until it waits for something else."""
        actor = world.actors[number - 1]
        owner, emitted = self.owners.step(actor.owner, (*event, self.moment(world)))
        was, now = self.owner_states[actor.owner], self.owner_states[owner]
        if broken := (
            self.left_early(world, was, now)
            or self.takes_another_way(world, number, was, now)
            or self.got_too_soon(world, was, now)
        ):
            world = world._replace(said=broken)
        return self.went_on(world, number, actor, owner, emitted)

    def got_too_soon(self, world: World, was: Any, now: Any) -> str:
        """The promise that is broken by a body which gets what a crash could lose; empty without one."""
        facts = self.fact(world.rows)
        if facts.run is None:
            return ""
        if now.has_outcome and not was.has_outcome and (facts.frozen is None or facts.unsettled):
            return TOO_SOON
        return TOO_SOON if now.recalls not in (None, facts.fact) else ""

    def left_early(self, world: World, was: Any, now: Any) -> str:
        """The promise that is broken by a call which does not rest, or no more; empty without one."""
        closes = was.stop is None and isinstance(now.stop, Held | Parked)
        if closes and now.others and not now.left:
            return CLOSED
        if was.idle is None or now.idle is not None or not isinstance(now.stop, Over | None):
            return ""
        facts = self.fact(world.rows)
        is_answered = was.idle not in (facts.open_question, facts.frozen)
        return "" if is_answered else LEFT

    def takes_another_way(self, world: World, number: int, was: Any, now: Any) -> str:
        """The same for a body whose time limit was over, and who may pay in another way."""
        if was.free or not now.free or world.holder != number:
            return ""
        facts = self.fact(world.rows)
        in_doubt = facts.unsettled and number not in facts.executing
        binds = in_doubt and self.scope.case.policy != Policy.RESEND
        return OTHER_WAY if binds or facts.open_question is not None else ""

    def moment(self, world: World) -> Moment:
        return Moment(world.horizon > 0, self.fact(world.rows).now)

    def went_on(self, world: World, number: int, actor: Actor, owner: int, emitted: tuple[int, ...]) -> World:
        state = self.owner_states[owner]
        queue = actor.queue
        if emitted:
            waits = state.waits_for == "commit"
            queue += tuple((command, POSTED) for command in emitted[: len(emitted) - waits])
            if waits:
                queue += ((emitted[-1], AWAITED),)
        if state.waits_for == "over" and not queue:
            owner = OVER
        world = self.put(world, number, Actor(owner, queue, actor.process))
        if state.said and state.said != world.said and world.said not in BROKEN:
            world = world._replace(said=CONTRADICTION if world.said else state.said)
        if state.waits_for == "invoke" and not any(
            r.waited_for for r in world.requests if r.attempt == number
        ):
            index = self.request_of(world, number, STARTED)
            world = self.change(world, index, status=READY, waited_for=True)
        elif emitted and state.waits_for != "invoke":
            # Announced, and then not made after all.
            for command in emitted:
                thing = self.ledger.commands.things[command]
                if isinstance(thing, c.FinishEffect) and thing.outcome is c.RequestOutcome.NOT_MADE:
                    for index, request in enumerate(world.requests):
                        if request.attempt == number and request.status == STARTED:
                            world = self.change(world, index, status=NEVER_MADE)
        return world

    @staticmethod
    def request_of(world: World, number: int, status: int) -> int:
        return next(i for i, r in enumerate(world.requests) if r.attempt == number and r.status == status)

    @staticmethod
    def change(world: World, index: int, **fields: Any) -> World:
        requests = world.requests
        changed = (*requests[:index], requests[index]._replace(**fields), *requests[index + 1 :])
        return World(*world[:5], changed, *world[6:])

    @staticmethod
    def spend(world: World, what: int) -> World:
        left = world.left
        return world._replace(left=(*left[:what], left[what] - 1, *left[what + 1 :]))

    def canonical(self, world: World) -> World:
        """The same world without what can't matter any more."""
        requests = tuple(
            over(r) if r.settled and not r.waited_for and r.status > FLYING else r for r in world.requests
        )
        dead = world.dead
        if dead:
            facts = self.fact(world.rows)
            matters = {a.process for n, a in enumerate(world.actors, 1) if a.queue or n in facts.executing}
            if facts.running and facts.attempt <= len(world.actors):
                matters.add(world.actors[facts.attempt - 1].process)
            if not dead <= matters:
                dead = dead & matters
        if requests == world.requests and dead is world.dead:
            return world
        return World(*world[:4], dead, requests, *world[6:])

    def kind(self, rows: int, command: int) -> Any:
        """What sort of change it is, for one example of each to be picked."""
        found = self._kinds.get((rows, command))
        if found is None:
            after, outcome_number = self.ledger.known[rows, command]
            things, thing = self.ledger.rows.things, self.ledger.commands.things[command]
            outcome = self.ledger.outcomes.things[outcome_number]
            told = outcome[:2] if outcome is not None and outcome[0] != "effect" else outcome and outcome[2]
            shapes = (shape(things[rows]), shape(things[after]), things[rows].being_undone)
            of_command = (
                getattr(thing, "outcome", None),
                getattr(thing, "state", None),
                getattr(thing, "applied", None),
                getattr(thing, "keep_keys", None),
            )
            found = self._kinds[rows, command] = (type(thing).__name__, of_command, told, shapes)
        return found

    # --- moves --------------------------------------------------------------------------------

    def moves(self, world: World) -> Iterator[Move]:
        yield from self.of_the_store(world)
        for number, actor in enumerate(world.actors, 1):
            if actor.queue:
                yield from self.of_the_queue(world, number, actor)
            if actor.owner != OVER:
                yield from self.of_an_owner(world, number, actor)
        yield from self.of_requests(world)
        yield from self.of_crashes(world)
        yield from self.of_people(world)
        if self.scope.stops:
            yield from self.of_stops(world)
        if self.scope.case.undo:
            yield from self.of_the_undo(world)

    def of_the_store(self, world: World) -> Iterator[Move]:
        facts = self.fact(world.rows)
        if facts.run is None:
            return
        # What was sent has arrived before a pause is over in which its doubt was to settle.
        in_time = not self.scope.case.parks or not any(r.status == FLYING for r in world.requests)
        if facts.timers and not facts.ended and in_time:
            after, _, broken = self.apply(world, self.later)
            yield Move("time passes", after, self.later, broken)
        if facts.pending and not facts.due and not facts.waiting:
            after, _, broken = self.apply(world, self.due)
            yield Move("the run becomes due", after, self.due, broken)
        elif facts.pending and facts.due and facts.attempt < self.scope.attempts:
            yield from self.claims(world, facts)
        if facts.limited:
            yield Move("the destination takes requests again", self.apply(world, self.has_room)[0])
        elif world.left[PAUSES] and not facts.ended and not self.scope.stops:
            after = self.spend(self.apply(world, self.used_up)[0], PAUSES)
            yield Move("others use up the destination's limit", after)
        if facts.running:
            if world.holder:
                yield self.lapses(world)
            process = world.actors[facts.attempt - 1].process if facts.attempt <= len(world.actors) else -1
            if not world.holder or process in world.dead:
                command = self.owners.takeover(world.rows, frozenset(map(owner_name, world.dead)))
                after, _outcome, broken = self.apply(world, command)
                if after is world:
                    broken = broken or "a run whose owner is gone can't be taken over"
                yield Move(f"attempt {facts.attempt} is taken over", after, command, broken)
        if self.scope.case.retention and world.horizon < 2 and facts.effect is not None:
            if world.horizon == 0:
                yield Move("the send horizon passes", world._replace(horizon=1))
            elif not any(r.status == FLYING for r in world.requests):
                stale = tuple(
                    r._replace(overtaken=r.overtaken or FORGOTTEN) if r.status == READY else r
                    for r in world.requests
                )
                yield Move("the destination forgets its keys", world._replace(horizon=2, requests=stale))

    def of_stops(self, world: World) -> Iterator[Move]:
        """A stop begins or ends. An outage also ends if the explored run's own probe is answered."""
        moves: dict[str, Any] = {}
        if self.ledger.rows.things[world.rows].stop == BY_OPERATOR:
            moves["an operator resumes the destination"] = c.PauseLimit(BANK, None)
        elif world.left[PAUSES] and not self.fact(world.rows).ended:
            world = self.spend(world, PAUSES)
            moves["an operator pauses the destination"] = c.PauseLimit(BANK, "ann")
            moves["other runs find the destination down"] = c.NoteOutage(BANK, down=True)
        for text, command in moves.items():
            after, _, broken = self.apply(world, self.command(command))
            yield Move(text, after, broken=broken)

    def claims(self, world: World, facts: Facts) -> Iterator[Move]:
        processes = {actor.process for actor in world.actors}
        busy = {a.process for a in world.actors if a.owner != OVER and a.process not in world.dead}
        choices = []
        if len(busy) < self.scope.owners:
            choices.append(len(processes))
        if self.scope.same_process and world.actors and world.actors[-1].process not in world.dead:
            choices.append(world.actors[-1].process)
        yield from self.claims_by(world, facts, choices)

    def claims_by(self, world: World, facts: Facts, processes: list[int]) -> Iterator[Move]:
        for process in processes:
            command = self.command(claim_by(process))
            after, _, broken = self.apply(world, command)
            now = self.fact(after.rows)
            if now.attempt != facts.attempt + 1 or not now.running:
                yield Move(
                    "a claim", after, command, broken or "a due run can't be claimed under a new fence"
                )
                continue
            owner, emitted = self.owners.begin(after.rows, self.moment(after))
            actor = Actor(OVER, (), process)
            after = after._replace(actors=(*after.actors, actor), holder=now.attempt)
            after = self.went_on(after, now.attempt, actor, owner, emitted)
            yield Move(f"{owner_name(process)} claims: attempt {now.attempt}", after, command, broken)

    def lapses(self, world: World) -> Move:
        number = world.holder
        after, _, broken = self.apply(world, self.lapse)
        after = after._replace(holder=0)
        if after.actors[number - 1].owner != OVER:
            after = self.step(after, number, ("trust ends",))
        return Move(f"the lease of attempt {number} ends", after, self.lapse, broken)

    # --- commands on their way -----------------------------------------------------------------

    def of_the_queue(self, world: World, number: int, actor: Actor) -> Iterator[Move]:
        command, kind = actor.queue[0]
        who = f"attempt {number}"
        if kind == ANSWERED:
            outcome = self.ledger.outcomes.things[command]
            after = self.put(world, number, actor._replace(queue=actor.queue[1:]))
            yield Move(f"{who} gets the answer", self.step(after, number, ("reply", outcome)))
            return
        name = name_of(self.ledger.commands.things[command])
        after, outcome, broken = self.lands(world, number, command)
        delivered = self.delivered(after, number, actor, outcome, kind)
        yield Move(f"{name} of {who} lands{told(outcome)}", delivered, command, broken)
        if world.left[LOSSES] and actor.owner != OVER and actor.process not in world.dead:
            less = self.spend(world, LOSSES)
            if after is not world:
                text = f"{name} of {who} lands{told(outcome)}, its answer is lost, and it is sent again"
                yield Move(text, self.spend(after, LOSSES), command, broken)
            yield Move(f"{name} of {who} can't be stored", self.fails(less, number, actor))

    def lands(self, world: World, number: int, command: int) -> tuple[World, Any, str]:
        """Apply what an owner has handed in, and look at what only the whole world can tell."""
        thing = self.ledger.commands.things[command]
        after, outcome, broken = self.apply(world, command)
        match thing:
            case c.Ask() if outcome[0] == "mark" and world.holder != number:
                broken = broken or "a person was asked without a live fence"
            case c.StartEffect():
                broken = broken or self.check_start(world, number, outcome)
                if outcome[0] == "effect":
                    status = NEVER_MADE if world.actors[number - 1].owner == OVER else STARTED
                    request = Request(number, thing.generation, status, False, False)
                    after = after._replace(requests=(*after.requests, request))
            case c.FinishEffect():
                if (
                    thing.outcome is c.RequestOutcome.NOT_APPLIED
                    or thing.outcome is c.RequestOutcome.NOT_MADE
                ):
                    after = self.settle_one(after, number)
                elif self.scope.case.undo and self.fact(after.rows).final and not self.fact(world.rows).final:
                    after = self.refused_after_others(world, after, number)
            case c.SettleEffect() if outcome[0] == "effect":
                if world.holder != number:
                    broken = broken or "a look-up settled an effect without a live fence"
                if not thing.applied:
                    broken = broken or self.check_miss(world)
                    after = overtake(after)
            case _:
                pass
        return after, outcome, broken

    def refused_after_others(self, before: World, after: World, number: int) -> World:
        """A permanent failure has closed the requests of earlier attempts, whatever became of them."""
        reported = self.ledger.rows.things[before.rows].effect().late_attempt
        for index, request in enumerate(before.requests):
            if request.attempt not in (number, reported) and not request.settled and not request.overtaken:
                after = self.change(after, index, overtaken=REFUSED)
        return after

    def settle_one(self, world: World, number: int) -> World:
        for index, request in enumerate(world.requests):
            if request.attempt == number and not request.settled and not request.waited_for:
                return self.change(world, index, settled=True)
        return world

    def delivered(self, world: World, number: int, actor: Actor, outcome: Any, kind: int) -> World:
        """Hand the outcome back to the owner, if it is still there."""
        queue = actor.queue[1:]
        now = world.actors[number - 1]
        if actor.owner == OVER or actor.process in world.dead or kind == ORPHANED:
            owner = now.owner
            if owner != OVER and not queue and self.owner_states[owner].waits_for == "over":
                owner = OVER
            return self.put(world, number, now._replace(owner=owner, queue=queue))
        if kind == AWAITED and self.is_start(actor):
            number_of = self.ledger.outcomes.number(outcome)
            return self.put(world, number, now._replace(queue=((number_of, ANSWERED), *queue)))
        world = self.put(world, number, now._replace(queue=queue))
        return self.step(world, number, ("recorded" if kind == POSTED else "reply", outcome))

    def is_start(self, actor: Actor) -> bool:
        return isinstance(self.ledger.commands.things[actor.queue[0][0]], c.StartEffect)

    def fails(self, world: World, number: int, actor: Actor) -> World:
        """An error of the store goes back, also for what was to come after it."""
        for _, kind in actor.queue:
            now = world.actors[number - 1]
            world = self.put(world, number, now._replace(queue=now.queue[1:]))
            if kind == ORPHANED:
                continue
            world = self.step(world, number, ("not recorded",) if kind == POSTED else ("store error",))
        return world

    # --- owners -------------------------------------------------------------------------------

    def of_an_owner(self, world: World, number: int, actor: Actor) -> Iterator[Move]:
        state = self.owner_states[actor.owner]
        who = f"attempt {number}"
        match state.waits_for:
            case "sleep" if state.slept:
                if not self.fact(world.rows).limited:
                    yield Move(f"{who} asks for its turn", self.step(world, number, ("slept", state.slept)))
            case "sleep" if state.idle is not None:
                yield Move(f"{who} looks again", self.step(world, number, ("slept", 0.0)))
            case "sleep":
                yield Move(f"{who} looks again", self.step(world, number, ("slept", 0.0)))
                if not state.in_wait and not any(r.status == FLYING for r in world.requests):
                    text = f"{who} has waited until what was sent has settled"
                    yield Move(text, self.step(world, number, ("slept", SETTLE)))
            case "readrun":
                yield Move(f"{who} reads the run anew", self.reads_run(world, number))
            case "readmarks":
                marks = self.ledger.rows.things[world.rows].marks
                yield Move(f"{who} reads the marks", self.step(world, number, ("marks", marks)))
            case "reread":
                row = self.fact(world.rows).frozen
                yield Move(f"{who} reads the effect anew", self.step(world, number, ("row", row)))
            case "finddead":
                dead = state.asked & frozenset(map(owner_name, world.dead))
                yield Move(f"{who} asks who is dead", self.step(world, number, ("dead", dead)))
            case "calllookup":
                yield from self.looks_up(world, number, state)
            case "choice":
                for choice in ("raise", "swallow"):
                    yield Move(
                        f"the body of {who} does {choice} it", self.step(world, number, ("choice", choice))
                    )
            case "arguments":
                for how in (AS_BEFORE, OTHERWISE):
                    text = f"the body of {who} calls the effect {how}"
                    yield Move(text, self.step(world, number, ("choice", how)))
            case _:
                pass
        # Who is asked anew, because an approval has expired, would approve the list as it is by then.
        may_change = self.scope.case.approved and not (self.scope.case.beside and self.scope.case.within)
        if state.waits_for == "commit" and may_change and world.left[DISTURBANCES]:
            after = self.step(self.spend(world, DISTURBANCES), number, ("a list changes",))
            yield Move(f"a list among the arguments of {who} changes", after)
        if state.waits_for != "over":
            if state.others and state.idle is not None:  # Before that it makes no difference.
                yield Move(f"nothing else of {who} is left", self.step(world, number, ("others are over",)))
            yield from self.disturbed(world, number, actor, state)

    def reads_run(self, world: World, number: int) -> World:
        rows = self.ledger.rows.things[world.rows]
        return self.step(world, number, ("run", rows._replace(result=None, children=())))

    def looks_up(self, world: World, number: int, state: Any) -> Iterator[Move]:
        found = sum(world.accepted) > 0
        if found:
            event = ("answer", "applied", "v0")
            yield Move(f"the look-up of attempt {number} finds it", self.step(world, number, event))
        if not found or not state.miss_counts:
            event = ("answer", "not applied")
            yield Move(f"the look-up of attempt {number} finds nothing", self.step(world, number, event))
        if world.left[UNKNOWNS]:
            after = self.step(self.spend(world, UNKNOWNS), number, ("answer", "unknown"))
            yield Move(f"the look-up of attempt {number} can't tell", after)

    def disturbed(self, world: World, number: int, actor: Actor, state: Any) -> Iterator[Move]:
        who = f"attempt {number}"
        facts = self.fact(world.rows)
        if state.stop is None:
            if world.left[DISTURBANCES]:
                for ending in self.scope.disturbances:
                    after = self.step(self.spend(world, DISTURBANCES), number, ("end", ending))
                    yield Move(f"{who} is told: {ending}", after)
            owns = world.holder == number
            if owns and facts.cancelling:
                yield Move(
                    f"{who} renews and is told to cancel",
                    self.step(world, number, ("end", Cancelled())),
                )
            if not owns and state.trusts:
                yield Move(
                    f"{who} renews and is told that it lost",
                    self.step(world, number, ("end", Lost())),
                )
        if isinstance(state.stop, Released) and owns_still(facts, number) and not facts.releasing:
            command = self.command(c.MarkReleasing(c.Fence(RUN, number)))
            after, _, broken = self.apply(world, command)
            if after is not world or broken:
                yield Move(f"{who} is marked as given back", after, command, broken)
        if world.left[DISTURBANCES] and (left := self.caller_leaves(world, number)) is not None:
            yield left._replace(after=self.spend(left.after, DISTURBANCES))
        interruptible = self.scope.case.is_async and state.waits_for not in ("choice", "over")
        if not interruptible or self.ends(actor):
            return
        if isinstance(state.stop, Released | Cancelled | TimedOut):
            world = self.unawaited(world, number)
            for index, request in enumerate(world.requests):
                if request.attempt == number and request.waited_for:
                    status = NEVER_MADE if request.status == READY else request.status
                    world = self.change(world, index, waited_for=False, status=status)
            yield Move(f"{who} is interrupted", self.step(world, number, ("raise", "interrupted")))

    def caller_leaves(self, world: World, number: int) -> Move | None:
        """A time limit of the body is over, or something beside the call has failed; None where it can't."""
        actor, case = world.actors[number - 1], self.scope.case
        if not (case.beside and case.is_async) or actor.owner == OVER or self.ends(actor):
            return None
        state = self.owner_states[actor.owner]
        if state.stop is not None or state.left or state.waits_for in ("choice", "over"):
            return None
        goes_on = state.waits_for == "invoke" or state.inquires
        after = self.step(world if goes_on else self.unawaited(world, number), number, ("left",))
        return Move(f"the caller in attempt {number} is cancelled", after)

    def unawaited(self, world: World, number: int) -> World:
        """What is being committed may still land, and nobody waits for the answer."""
        actor = world.actors[number - 1]
        if not actor.queue or actor.queue[-1][1] not in (AWAITED, ANSWERED):
            return world
        *rest, (command, kind) = actor.queue
        queue = tuple(rest) if kind == ANSWERED else (*rest, (command, ORPHANED))
        return self.put(world, number, actor._replace(queue=queue))

    def ends(self, actor: Actor) -> bool:
        if not actor.queue:
            return False
        command, kind = actor.queue[-1]
        return kind == AWAITED and isinstance(self.ledger.commands.things[command], c.EndAttempt)

    # --- requests -----------------------------------------------------------------------------

    def of_requests(self, world: World) -> Iterator[Move]:
        for index, request in enumerate(world.requests):
            who = f"request {index + 1} of attempt {request.attempt}"
            if request.status == READY:
                yield self.leaves(world, index, request)
                if self.scope.refusals:
                    after = self.change(world, index, status=NEVER_MADE, waited_for=False)
                    after = self.step(after, request.attempt, ("raise", "not applied"))
                    yield Move(f"{who} can't be sent", after)
            elif request.status == FLYING:
                yield self.arrives(world, index, request)
                yield from self.fails_to_arrive(world, index, request, who)
            if request.waited_for and request.status in (FLYING, ACCEPTED):
                yield from self.answers(world, index, request)

    def fails_to_arrive(self, world: World, index: int, request: Request, who: str) -> Iterator[Move]:
        """It does nothing, and whoever still waits is told so, or nothing at all."""
        number = request.attempt
        vanished = self.change(world, index, status=VANISHED, waited_for=False)
        ends = [(f"{who} is lost on its way", "unknown")] if self.waits_for_silence else []
        if self.scope.refusals and request.waited_for:
            ends.append((f"the destination refuses {who}", "not applied"))
            ends.append((f"the destination refuses {who} for good", "final"))
        if self.scope.case.limited and request.waited_for:
            ends.append((f"the destination asks {who} to slow down", "slow down"))
        for text, told_of in ends:
            after = self.step(vanished, number, ("raise", told_of)) if request.waited_for else vanished
            yield Move(text, after)

    def leaves(self, world: World, index: int, request: Request) -> Move:
        after = self.change(world, index, status=FLYING)
        broken = ""
        made = sum(r.status in MADE for r in after.requests)
        facts = self.fact(world.rows)
        if facts.frozen is not None and facts.requests < made:
            broken = "the store counts fewer requests than were made"
        owner = world.actors[request.attempt - 1].owner
        fact = None if owner == OVER else self.owner_states[owner].recalls
        if fact is not None and facts.run is not None and facts.fact != fact:
            broken = "a request was made with a fact that is not recorded"
        asks = self.scope.case.approved and owner != OVER and facts.run is not None
        if asks and self.owner_states[owner].arguments not in facts.approved:
            broken = "a request was made with arguments that nobody has approved"
        keeps = self.scope.case.undo and owner != OVER and facts.run is not None
        if keeps and self.owner_states[owner].cents != facts.cents:
            broken = "a request was made with other arguments than its undo would get"
        return Move(f"request {index + 1} leaves attempt {request.attempt}", after, broken=broken)

    def arrives(self, world: World, index: int, request: Request) -> Move:
        after = self.change(world, index, status=ACCEPTED)
        operation = request.operation
        text = f"the destination accepts request {index + 1}"
        if self.deduplicates and world.accepted[operation] and world.horizon < 2:
            return Move(f"the destination has request {index + 1} already", after)
        accepted = list(world.accepted)
        accepted[operation] += 1
        after = after._replace(accepted=tuple(accepted))
        return Move(text, after, broken=self.check_effects(after, request))

    def answers(self, world: World, index: int, request: Request) -> Iterator[Move]:
        number = request.attempt
        answered = self.change(world, index, waited_for=False)
        who = f"attempt {number}"
        if request.status == ACCEPTED:
            value = f"v{request.operation}" if self.deduplicates else f"v{index}"
            yield Move(f"{who} gets its value", self.step(answered, number, ("value", value)))
        yield Move(f"{who} gets no answer", self.step(answered, number, ("raise", "unknown")))

    # --- crashes and people ---------------------------------------------------------------------

    def of_crashes(self, world: World) -> Iterator[Move]:
        if not self.scope.crashes:
            return
        executing = self.fact(world.rows).executing
        for process in {actor.process for actor in world.actors} - world.dead:
            busy = [
                n
                for n, a in enumerate(world.actors, 1)
                if a.process == process and (a.owner != OVER or a.queue or n in executing)
            ]
            if not busy:
                continue
            after = world._replace(dead=world.dead | {process})
            for number in busy:
                actor = after.actors[number - 1]
                # What was being committed may still land; what waited behind it never will.
                kept = tuple(item for item in actor.queue[:1] if item[1] != ANSWERED)
                kept = tuple((command, ORPHANED) for command, _ in kept)
                after = self.put(after, number, Actor(OVER, kept, process))
            requests = tuple(
                r
                if r.attempt not in busy
                else r._replace(
                    waited_for=False, status=NEVER_MADE if r.status in (STARTED, READY) else r.status
                )
                for r in after.requests
            )
            yield Move(f"{owner_name(process)} dies", after._replace(requests=requests))

    def of_people(self, world: World) -> Iterator[Move]:
        facts = self.fact(world.rows)
        if facts.run is None:
            return
        dead = frozenset(map(owner_name, world.dead))
        if world.left[DECISIONS] and facts.frozen is not None:
            applied = sum(world.accepted) > 0
            for seen in (None, facts.version, facts.version - 1):
                yield from self.decides(world, applied, seen, dead)
            if self.scope.errs:
                for move in self.decides(world, not applied, None, dead):
                    yield move._replace(text=f"{move.text}, wrongly", after=move.after._replace(misled=True))
        if world.left[ANSWERS]:
            for question in facts.questions:
                for approved in (True, False):
                    text = (
                        f"a person {'approves' if approved else 'rejects'} {question.key.partition(':')[0]}"
                    )
                    command = self.answer(question, approved=approved)
                    after, _, broken = self.apply(world, command)
                    if after is not world:
                        yield Move(text, self.spend(after, ANSWERS), command, broken)
        if world.left[ACTIONS]:
            yield from self.acts(world, facts, dead)
        if world.left[SIGNALS]:
            value = f'"{world.left[SIGNALS]}"'.encode()
            command = self.command(c.Mark(RUN, MarkKind.SIGNAL, SIGNAL, value=value, by="bob"))
            after, outcome, broken = self.apply(world, command)
            yield Move(f"a signal is sent{told(outcome)}", self.spend(after, SIGNALS), command, broken)

    def answer(self, question: Any, *, approved: bool) -> int:
        return self.command(c.AnswerQuestion(RUN, KEY, approved, by="ann", question=id_of(question)))

    def decides(self, world: World, applied: bool, seen: int | None, dead: frozenset[str]) -> Iterator[Move]:
        result = b'"found"' if applied else None
        command = self.command(
            c.SettleEffect(RUN, KEY, applied, by="ann", result=result, seen=seen, dead_owners=dead)
        )
        after, _outcome, broken = self.apply(world, command)
        if after is world and not broken:
            return
        after = self.spend(after, DECISIONS)
        if not applied:
            after = overtake(after)
        broken = broken or self.check_not_executed(world)
        if seen is not None and seen != self.fact(world.rows).version:
            broken = broken or "a decision counts, though the row had changed since it was seen"
        how = "with the row that was seen" if seen is not None else "without looking"
        what = "applied" if applied else "not applied"
        yield Move(f"a person decides {how}: {what}", after, command, broken)

    def acts(self, world: World, facts: Facts, dead: frozenset[str]) -> Iterator[Move]:
        for action in self.scope.actions:
            if action in PURGES:
                if not (facts.ended and not facts.unsettled):
                    continue
                command = self.command(PURGES[action])
            elif "cancel" in action:
                command = self.command(c.CancelRun(RUN, force="force" in action, dead_owners=dead))
            else:
                command = self.command(c.RetryRun(RUN, force="force" in action, dead_owners=dead))
            after, _, broken = self.apply(world, command)
            if after is world and not broken:
                if facts.undo_begun:  # It changes nothing, but a real store must refuse it too.
                    yield Move(f"an operator does {action} in vain", world, command)
                continue
            if "force" not in action and world.holder and after.holder != world.holder:
                process = world.actors[world.holder - 1].process
                if process not in world.dead:
                    broken = broken or "a live owner's run was taken from it without force"
            yield Move(f"an operator does {action}", self.spend(after, ACTIONS), command, broken)

    def of_the_undo(self, world: World) -> Iterator[Move]:
        """An operator asks for the undo, in any state and any number of times. The undo's run is executed."""
        command = self.undo_runs.request
        after, outcome, broken = self.apply(world, command)
        yield Move(f"an operator's undo lands{told(outcome)}", after, command, broken)
        if self.ledger.rows.things[world.rows].being_undone:
            done = self.undo_runs.executed(world.rows)
            command = self.command(UndoEnds(done.result))
            yield Move("the undo's run is executed", self.apply(world, command)[0], command, done.broken)

    # --- promises that only the whole world can tell ---------------------------------------------

    def check_start(self, world: World, number: int, outcome: Any) -> str:
        facts = self.fact(world.rows)
        accepted = outcome[0] == "effect"
        if accepted and world.holder != number:
            return "a request was started without a live fence"
        if accepted and facts.effect is EffectState.COMPLETED:
            return "a request was started after a completed record"
        if accepted and facts.final:
            return "a request was started after the destination had said no for good"
        if accepted and facts.cancelling:
            return "a request was started while the run is being cancelled"
        if accepted and facts.limited:
            return "a request was started, though the destination takes none for now"
        open_still = [r for r in world.requests if not r.settled]
        if accepted and open_still and self.scope.case.policy != Policy.RESEND:
            return "without a resend, a second request was started while an earlier one has no outcome"
        if not accepted and world.holder == number and outcome[1] is c.Refusal.NOT_OWNER:
            return "a live owner was refused"
        return ""

    def check_miss(self, world: World) -> str:
        """A look-up's miss counts only if nothing that was sent can still arrive."""
        if sum(world.accepted):
            return "a look-up's miss was taken for a proof, though the destination has it"
        if any(r.status in (STARTED, READY, FLYING) and not r.settled for r in world.requests):
            return "a look-up's miss was taken for a proof, though a request may still arrive"
        return ""

    def check_not_executed(self, world: World) -> str:
        number = world.holder
        if not number or world.actors[number - 1].process in world.dead:
            return ""
        if any(
            (r.attempt == number and r.status in (STARTED, READY)) or r.waited_for
            for r in world.requests
            if r.attempt == number
        ):
            return "settled while its live owner executes it"
        return ""

    def check_effects(self, world: World, request: Request) -> str:
        """At most one effect for an operation id, but for the windows that have a name."""
        if self.scope.case.policy == Policy.RESEND and not self.deduplicates:
            return ""  # Nobody promises anything: a repeat is a second effect.
        if sum(world.accepted) <= 1:
            return ""
        if world.misled or request.overtaken:
            self.windows.add(MISLED if world.misled else request.overtaken)
            return ""
        if any(r.overtaken and r.status == ACCEPTED for r in world.requests):
            self.windows.update(r.overtaken for r in world.requests if r.overtaken)
            return ""
        return "the destination accepted a second effect"

    def check_undone(self, world: World, undone: int) -> str:
        """As many undos as the destination has accepted effects, but for the windows that have a name."""
        stay = sum(world.accepted) - undone
        if not stay:
            return ""
        if world.misled:
            self.windows.add(MISLED)
            return ""
        if stay < 0:
            return "an effect is undone that did not happen"
        if undone and self.scope.case.policy == Policy.RESEND and not self.deduplicates:
            self.windows.add(REPEATED)
            return ""
        through = [r.overtaken for r in world.requests if r.overtaken and r.status == ACCEPTED]
        if len(through) < stay:
            return "an effect that happened stays done"
        self.windows.update(through)
        return ""


CONTRADICTION = "a wait has told two attempts different things"
LEFT = "a call that needs a person goes on without an answer"
CLOSED = "an attempt ends for a call that waits, though others of it get on"
OTHER_WAY = "a body may take another way, though a person is asked about this one"
TOO_SOON = "a body gets a result, a permanent failure or a fact that is not stored"
BROKEN = (CONTRADICTION, LEFT, CLOSED, OTHER_WAY, TOO_SOON)
PAUSED = "a paused owner sends after 'not applied' was decided"
FORGOTTEN = "a paused owner sends after the destination forgot the key"
REFUSED = "a permanent failure follows a request without an outcome"
REPEATED = "a resend without a key happens twice, and is undone once"
MISLED = "a person decides wrongly"


def overtake(world: World) -> World:
    """*Not applied* was decided about requests that may still arrive."""
    requests = tuple(
        r._replace(overtaken=PAUSED) if r.status in (STARTED, READY, FLYING) else r for r in world.requests
    )
    return world._replace(requests=requests)


def shape(rows: Any) -> Any:
    """Rows without what differs from one attempt to the next."""
    if rows.run is None:
        return None
    run, effect = rows.row(), rows.effect()
    of_run = (
        run.state,
        run.attempt_outcome,
        run.cancel_requested,
        run.releasing,
        run.lease_expires > 0,
        run.due_at > rows.now,
        run.waiting,
        tuple(mark.kind for mark in rows.marks),
    )
    if effect is None:
        return of_run
    mine = run.attempt in effect.executing
    others = bool(set(effect.executing) - {run.attempt})
    told = (effect.late_attempt is not None, effect.resolved_by is not None, effect.final, effect.policy)
    return (*of_run, effect.state, min(effect.open_requests, 2), mine, others, *told)


def over(request: Request) -> Request:
    """A request of which everything is known: only that it was made, and whether it was accepted, still
    matters."""
    status = request.status if request.status in (ACCEPTED, NEVER_MADE) else VANISHED
    return Request(0, 0, status, False, True, request.overtaken if status == ACCEPTED else "")


def name_of(command: Any) -> str:
    match command:
        case c.StartEffect():
            return "started"
        case c.FinishEffect():
            return str(command.outcome.value)
        case c.EndAttempt():
            return f"the end ({command.outcome.value}, {command.state.value})"
        case c.Mark():
            return f"the {command.kind} {command.key!r}"
        case c.SettleEffect():
            return f"the look-up's word ({'applied' if command.applied else 'not applied'})"
        case _:
            return type(command).__name__


def told(outcome: Any) -> str:
    match outcome:
        case ("refused", reason, *_):
            return f" and is refused ({reason.value})"
        case ("effect", _, True, _):
            return " as evidence"
        case ("moved", state, _):
            return f": the run is {state.value}"
        case _:
            return ""


class Facts(NamedTuple):
    """What the moves ask of the rows."""

    run: Any
    pending: bool
    """It waits to be claimed: for its turn, or parked."""
    waiting: bool
    running: bool
    ended: bool
    due: bool
    attempt: int
    cancelling: bool
    releasing: bool
    frozen: Any
    effect: EffectState | None
    version: int
    unsettled: bool
    final: bool
    requests: int
    executing: tuple[int, ...]
    now: float
    timers: bool
    """One of them is not over, or was over only this very moment."""
    fact: bytes | None
    limited: bool
    questions: tuple[Any, ...]
    """All that a person was ever asked."""
    open_question: Any
    """The one that waits for an answer."""
    approved: frozenset[Any]
    """The arguments that somebody has approved, as their fingerprints."""
    undo_begun: bool
    cents: int | None
    """The argument that is stored for the effect's undo."""


def facts_of(rows: Any) -> Facts:
    row = rows.effect()
    questions = tuple(mark for mark in rows.marks if mark.kind is MarkKind.QUESTION)
    common = (
        rows.effects[0] if row else None,
        row.state if row else None,
        row.version if row else 0,
        row is not None and row.unsettled,
        row is not None and row.final,
        row.requests if row else 0,
        row.executing if row else (),
        rows.now,
        rows.next_moment(exactly=True) is not None,
        next((mark.value for mark in rows.marks if mark.kind is MarkKind.FACT), None),
        rows.limited,
        questions,
        open_question(rows),
        frozenset(
            tuple(question_of(asked).fingerprints.items())
            for asked in questions
            if (answer := rows.mark(MarkKind.ANSWER, asked.key)) and verdict_of(answer).approved
        ),
        rows.undo_begun,
        stored_cents(rows),
    )
    if rows.run is None:
        return Facts(None, False, False, False, True, False, 0, False, False, *common)
    run = rows.row()
    return Facts(
        rows.run,
        run.state in (RunState.PENDING, RunState.WAITING)
        or (run.state is RunState.HELD and run.due_at <= rows.now),
        run.state is RunState.WAITING,
        run.state is RunState.RUNNING,
        run.state.ended,
        run.due_at <= rows.now,
        run.attempt,
        run.cancel_requested,
        run.releasing,
        *common,
    )


def owns_still(facts: Facts, number: int) -> bool:
    return facts.running and facts.attempt == number
