"""Small faults planted in the production code, one at a time: an explorer that finds none of them would prove
nothing.

They are made mechanically from the source: a comparison turned, a condition left out, a statement dropped, a
verdict turned round. Only the code object of the one function is exchanged, so whoever has imported it gets
the mutant as well.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
from collections import Counter
from collections.abc import Callable, Container, Iterator
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

_TURNED: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}


class Mutant(NamedTuple):
    """One planted fault."""

    function: FunctionType
    code: CodeType
    name: str
    """The function and the operator, such as ``runs.claim: skip if 2``."""
    change: str
    """The source before and after, for reports."""

    @contextlib.contextmanager
    def planted(self) -> Iterator[None]:
        was = self.function.__code__
        self.function.__code__ = self.code
        try:
            yield
        finally:
            self.function.__code__ = was


def mutants_of(function: Any, only: Container[str] | None = None) -> Iterator[Mutant]:
    """Every mutant of one function, or those with one of the names."""
    module, name = inspect.getmodule(function), function.__qualname__
    assert module is not None
    outermost = _function(ast.parse(_source(module)), name.partition(".")[0])
    tree = ast.Module([outermost], [])  # The rest of the module would only take time to compile.
    changes = sorted(_changes(_function(tree, name)), key=lambda c: (c.old.lineno, c.old.col_offset))
    total, seen = Counter(change.operator for change in changes), Counter[str]()
    for operator, old, new, put in changes:
        seen[operator] += 1
        mutant = f"{name_of(function)}: {operator}" + (f" {seen[operator]}" if total[operator] > 1 else "")
        if only is None or mutant in only:
            put(new)
            code = _code(compile(ast.fix_missing_locations(tree), "<mutant>", "exec"), name)
            put(old)
            if code.co_freevars == function.__code__.co_freevars:
                yield Mutant(function, code, mutant, f"{_text(old)} → {_text(new)}")


def name_of(function: Any) -> str:
    return f"{function.__module__.rpartition('.')[2]}.{function.__qualname__}"


def _text(node: ast.AST) -> str:
    return "nothing" if isinstance(node, ast.Pass) else ast.unparse(node).splitlines()[0]


@cache
def _source(module: ModuleType) -> str:
    assert module.__file__ is not None
    return Path(module.__file__).read_text()


def _function(tree: ast.AST, qualname: str) -> Any:
    node: Any = tree
    for name in qualname.split("."):
        node = next(
            child
            for child in ast.walk(node)
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) and child.name == name
        )
    return node


def _code(code: CodeType, qualname: str) -> CodeType:
    found = [code]
    for inner in found:
        if inner.co_qualname == qualname:
            return inner
        found.extend(const for const in inner.co_consts if hasattr(const, "co_qualname"))
    raise LookupError(qualname)


class _Change(NamedTuple):
    operator: str
    old: Any
    new: Any
    put: Callable[[Any], None]
    """Puts a node where ``old`` is in the tree."""


def _changes(function: ast.AST) -> Iterator[_Change]:
    for parent in ast.walk(function):
        for field, value in ast.iter_fields(parent):
            if isinstance(value, list):
                places = [(node, partial(value.__setitem__, index)) for index, node in enumerate(value)]
            else:
                places = [(value, partial(setattr, parent, field))]
            for node, put in places:
                yield from (_Change(operator, node, new, put) for operator, new in _mutations(node))


def _mutations(node: Any) -> Iterator[tuple[str, ast.AST]]:
    """Each operator that applies to the node, with the node's replacement."""
    match node:
        case ast.Compare(left, [op], comparators) if type(op) in _TURNED:
            yield "turn comparison", ast.Compare(left, [_TURNED[type(op)]()], comparators)
        case ast.BoolOp(op, values):
            for index in range(len(values)):
                rest = [*values[:index], *values[index + 1 :]]
                yield "drop operand", rest[0] if len(rest) == 1 else ast.BoolOp(op, rest)
        case ast.UnaryOp(ast.Not(), operand):
            yield "drop not", operand
        case ast.If(_, body, orelse):
            yield "skip if", ast.If(ast.Constant(False), body, orelse)
        case ast.Return(ast.Constant(bool() as value)):
            yield "turn result", ast.Return(ast.Constant(not value))
        case ast.Expr(ast.Call()):
            yield "drop call", ast.Pass()
        case ast.AugAssign() | ast.Assign([ast.Attribute()]):
            yield "drop assignment", ast.Pass()
        case _:
            pass
