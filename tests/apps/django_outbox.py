"""The outbox, with real sockets. ``tests/django/test_mail.py`` runs these in a process of their own."""

import asyncio
import base64
import os
import random
import re
import socket
import sqlite3
import ssl
import subprocess
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import datetime
from email import message_from_bytes
from email.message import MIMEPart
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from urllib.parse import urlsplit

import django
import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult
from anymail.exceptions import AnymailUnsupportedFeature
from anymail.message import AnymailMessage, attach_inline_image
from anymail.signals import post_send
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.checks import run_checks
from django.core.mail import EmailMessage, EmailMultiAlternatives, get_connection, mail_admins, send_mail
from django.core.mail.backends import smtp
from django.db import connection, transaction
from django.test import override_settings
from django.utils import timezone, translation
from django.utils.log import AdminEmailHandler
from django_ses import botocore_supports_tenants
from django_ses.signals import message_sent
from mail_providers import ACCEPTED, ANN, provider

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLog,
    EffectLogWarning,
    JsonCodec,
    Retry,
    RunNotFound,
    current_attempt,
    durable_task,
    effect,
)
from effectlog._core.context import hooks
from effectlog.django import get_log, project
from effectlog.django._mail_copy import runs_other_code
from effectlog.store.commands import CreateRuns
from effectlog.store.sqlite import SqliteStore
from effectlog.ui import asgi
from effectlog.ui.embedded import answer

SMTP, SHOP = "django.core.mail.backends.smtp.EmailBackend", "shop@example.com"
OUTBOX = "effectlog.django.outbox.EmailBackend"
STORE = os.environ.get("POSTGRES", "default.db")
DATABASES = {
    one: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{one}.db"} for one in ("default", "other")
}
if (url := urlsplit(STORE)).scheme:
    DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "PORT": url.port}
    DATABASES["default"] |= {"HOST": url.hostname, "USER": url.username, "PASSWORD": url.password}
settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    DATABASES=DATABASES,
    EMAIL_BACKEND=OUTBOX,
    EMAIL_HOST="127.0.0.1",
    USE_TZ=True,
    SECRET_KEY="for error reports",
)
django.setup()


class Server:
    """A recipient's name asks for a refusal or a disconnect. ``busy`` and ``gone`` do so only once."""

    def __init__(self):
        self.tries, self.sent = [], []

    @property
    def recipients(self):
        return [to for envelope in self.sent for to in envelope.rcpt_tos]

    async def handle_RCPT(self, server, _session, envelope, address, _options):
        first = address not in self.tries
        self.tries.append(address)
        if "gone" in address and first:
            server.transport.abort()
        if "unknown" in address or ("busy" in address and first):
            return "550 No such user" if "unknown" in address else "451 Try again"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, _session, envelope):
        self.sent.append(envelope)
        if "lost" in envelope.rcpt_tos[0]:
            server.transport.abort()
        if "silent" in envelope.rcpt_tos[0]:
            await asyncio.Event().wait()
        return "250 OK"


@contextmanager
def listening(**options):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options |= {"hostname": "127.0.0.1", "port": port, "server_hostname": "localhost", "ready_timeout": 30}
    (controller := Controller(box := Server(), **options)).start()
    with override_settings(EMAIL_PORT=port):
        box.port = port
        yield box
    controller.stop()


@pytest.fixture(autouse=True)
def server():
    with listening() as box:
        yield box


@pytest.fixture(autouse=True)
def log(monkeypatch):
    monkeypatch.setattr(Retry, "delay_after", lambda *_, **__: 0.05)
    yield (opened := get_log().sync)
    opened.cancel_runs(state="pending")
    for doubt in opened.list_doubts():
        opened.resolve(doubt.run_id, "mail:outbox", Applied(1), by="test")
    opened.cancel_runs(state="pending")
    opened.purge(0, keep_keys=0)
    assert not opened.list_runs()


@contextmanager
def configured(**given):
    """Give the project another log."""
    with (
        EffectLog(given.get("STORE", STORE), **given.get("OPTIONS", {})) as other,
        override_settings(EFFECTLOG=given),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setitem(project.logs, False, other)
        yield other.sync


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline, get_log().sync.list_runs()
        time.sleep(0.01)


def states():
    return [run.state for run in reversed(get_log().sync.list_runs(values=False))]


def work(**options):
    """Run a worker until nothing is left to do. Return the runs' states, oldest first."""
    with get_log().sync.worker(**options):
        until(lambda: set(seen := states()) <= {"succeeded", "failed", "held"} and seen == states())
    return states()


def mail(*to, **options):
    return send_mail("Hello", "A link", SHOP, list(to) or ANN, **options)


def comparable(envelope):
    content = re.sub(rb"(?m)^(Date|Message-ID):\s+.*\n|={15}\d+==", b"", envelope.content)
    return envelope.mail_from, envelope.rcpt_tos, content


@contextmanager
def sent_at_once(cause):
    with pytest.warns(EffectLogWarning, match=f"sent at once.*{cause}") as caught:
        yield
    assert {one.filename for one in caught if one.category is EffectLogWarning} == {__file__}
    assert states() == []


# --- The copy -----------------------------------------------------------------------------------------------


def rich(kind=EmailMultiAlternatives, **options):
    message = kind(translation.gettext_lazy("Yes"), "Grüße\n.\n🙂", f"Läden <{SHOP}>", ANN, **options)
    message.extra_headers = {"List-Unsubscribe": "<mailto:stop@example.com>", "X-Effect-Key": "own"}
    message.attach_alternative(
        f'<img src="cid:{attach_inline_image(message, b"GIF89a", "a.gif")}">', "text/html"
    )
    message.attach("Übersicht.pdf", bytes(range(256)), "application/pdf")
    message.attach("list.csv", "ä;ö\r\n", "text/csv")
    return message


def with_copies():
    return rich(cc=['"Müller, Bo" <bo@bücher.example>'], bcc=["hidden@example.com"], reply_to=[SHOP])


def in_latin_1():
    message = EmailMessage("Grüße " * 30, "<p>Grüße</p>", SHOP, ANN, headers={"From": "other@example.com"})
    message.encoding, message.content_subtype = "iso-8859-1", "html"
    return message


def with_parts():
    if django.VERSION >= (6,):
        (part := MIMEPart()).set_content("Grüße", subtype="calendar", params={"method": "REQUEST"})
        part.add_alternative("Grüße")
    else:
        part = MIMEMultipart("alternative", _subparts=[MIMEText("Grüße", "calendar", "utf-8")])
    return EmailMessage("Invitation", "", SHOP, ANN, attachments=[part])


class Templated(EmailMultiAlternatives):
    content_subtype, request = "html", object()


@pytest.mark.parametrize("build", [with_copies, in_latin_1, with_parts, lambda: rich(Templated)])
def test_the_server_gets_the_same_bytes_as_from_the_bare_backend(server, build):
    with translation.override("de"):
        message = build()
        assert message.send() == 1
        assert server.tries == []
        get_connection(SMTP).send_messages([message])
    assert work() == ["succeeded"]
    bare, ours = map(comparable, server.sent)
    assert ours == bare


def test_a_mail_keeps_its_own_id_and_date(server):
    own = {"Message-ID": "<own@example.com>", "Date": "Thu, 05 Mar 2026 10:00:00 +0100"}
    EmailMessage("Hello", "", SHOP, ANN, headers=own).send()
    work()
    assert own.items() <= set(message_from_bytes(server.sent[0].content).items())


class WithLogo(EmailMessage):
    def message(self, **options):
        self.attach("logo.gif", b"GIF89a")
        return super().message(**options)


class WithOwnId(EmailMessage):
    def message(self, **options):
        (made := super().message(**options)).replace_header("Message-ID", "<own@example.com>")
        return made


class WithArchive(EmailMessage):
    def recipients(self):
        return [*super().recipients(), "archive@example.com"]


@pytest.mark.parametrize(
    ("kind", "options", "cause"),
    [
        *((kind, {}, kind.__name__) for kind in (WithLogo, WithOwnId, WithArchive)),
        (EmailMessage, {"attachments": [("a.eml", EmailMessage("Old"), "message/rfc822")]}, "EmailMessage"),
        (EmailMessage, {"headers": {"X-Tag": "a", "x-tag": "b"}}, "differ only in case"),
    ],
)
def test_a_mail_without_a_faithful_copy_is_sent_at_once_and_unchanged(server, kind, options, cause):
    with sent_at_once(cause):
        assert kind("Hello", "", SHOP, ANN, **options).send() == 1
    get_connection(SMTP).send_messages([kind("Hello", "", SHOP, ANN, **options)])
    ours, bare = map(comparable, server.sent)
    assert ours == bare


def test_the_warning_says_if_sending_at_once_has_failed():
    with sent_at_once("failed too"), pytest.raises(OSError, match="No such user"):
        WithLogo(to=["unknown@example.com"]).send()


@pytest.mark.parametrize("wrong", [{"subject": "a\nBcc: b@example.com"}, {"bcc": ["a@b, c@d"]}])
def test_an_invalid_mail_raises_the_bare_backends_error(recwarn, wrong):
    with pytest.raises(ValueError, match=r"(?i)header|address") as bare:
        get_connection(SMTP).send_messages([EmailMessage(to=ANN, **wrong)])
    with pytest.raises(bare.type, match=re.escape(str(bare.value))):
        EmailMessage(to=ANN, **wrong).send()
    assert (states(), [one for one in recwarn if one.category is EffectLogWarning]) == ([], [])


def test_the_warning_about_size_names_a_setting_that_helps(monkeypatch):
    monkeypatch.setitem(hooks.argument_bytes, "effectlog.outbox", 2**20)
    message = EmailMessage(to=ANN, attachments=[("a.pdf", bytes(2**20))])
    with sent_at_once("'max_value_bytes'"):
        message.send()
    with configured(OPTIONS={"max_value_bytes": 2**21}):
        message.send()
    assert states() == ["pending"]


# --- django-anymail -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["postmark", "mailjet", "resend"])
def test_a_provider_gets_the_same_request_as_from_the_bare_backend(name):
    message = rich(AnymailMessage, tags=["reset"], metadata={"user": 7}, esp_extra={"own": {"a": [1]}})
    message.request = object()
    if name == "resend":
        del message.attachments[0]  # anymail 13 refuses its inline images.
        message.send_at = datetime.fromisoformat("2040-01-01T09:00")
    with provider(name) as requests:
        with translation.override("de"), timezone.override("Asia/Tokyo"):
            message.send()
            assert (requests, message.anymail_status.status) == ([], {"queued"})
            get_connection(settings.EFFECTLOG["EMAIL_BACKEND"]).send_messages([message])
        assert work() == ["succeeded"]
    bare, ours = requests
    assert ours == bare


def test_a_scheduled_mail_gets_its_date_from_the_provider():
    with provider("mailgun") as requests:
        for at in (None, 2_000_000_000):
            AnymailMessage(to=ANN, **{"send_at": at} if at else {}).send()
            work()
    assert ["Date" in one for one in requests] == [True, False]


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_providers_outage_is_retried_and_its_refusal_waits_for_an_operator(log, name):
    with provider(name, 429) as requests, log.worker():
        mail()
        until(lambda: len(requests) > 1)
    with provider(name, 400) as requests:
        assert (work(), len(requests)) == (["failed"], 1)
    log.retry_runs(state="failed")
    with provider(name) as requests:
        assert (work(), len(requests)) == (["succeeded"], 1)


def test_what_a_provider_lacks_raises_in_the_caller():
    with provider("postmark"), pytest.raises(AnymailUnsupportedFeature):
        AnymailMessage(to=ANN, tags=["a", "b"]).send()
    assert states() == []


def test_a_receiver_gets_the_messages_attributes_and_its_error_sends_no_copy():
    seen, message = [], EmailMessage(to=ANN)

    def receive(message, status, **_):
        seen.append((message.order, status.message_id))
        raise LookupError

    post_send.connect(receive)
    with provider("resend") as requests:
        message.order = order = object()
        with sent_at_once("'order'"), pytest.raises(LookupError):
            message.send()
        message.order = 42
        message.send()
        assert work() == ["succeeded"]
    post_send.disconnect(receive)
    assert (seen, len(requests)) == ([(order, "7"), (42, "7")], 2)


# --- Connections and callers --------------------------------------------------------------------------------


def test_starttls_waits_for_a_trusted_certificate_and_the_right_password(log, monkeypatch, tmp_path):
    make = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test -addext"
    subprocess.run([*make.split(), "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")

    def log_in(*given):
        return AuthResult(success=given[-1].password == b"right", handled=False)

    def fails_with(error):
        with log.worker():
            until(lambda: error in str(log.list_runs()[0].error))

    with (
        listening(
            tls_context=context, require_starttls=True, auth_required=True, authenticator=log_in
        ) as box,
        override_settings(EMAIL_USE_TLS=True, EMAIL_HOST_USER="shop", EMAIL_HOST_PASSWORD="wrong"),
    ):
        mail(auth_user="shop", auth_password="wrong")
        assert "wrong" not in str(log.list_runs()[0].args)
        fails_with("SSLCertVerificationError")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
        fails_with("SMTPAuthenticationError")
        settings.EMAIL_HOST_PASSWORD = "right"
        assert (work(), box.recipients) == (["succeeded"], ANN)
        monkeypatch.delenv("SSL_CERT_FILE")  # The next mail doesn't load the certificates again.
        mail()
        assert work() == ["succeeded"] * 2


def test_a_connection_to_another_server_sends_at_once(server):
    with listening() as usual:
        (assigned := get_connection()).port = server.port
        for own in (get_connection(port=server.port), assigned):
            with sent_at_once("its own port"):
                mail(connection=own)
    assert (usual.tries, server.recipients) == ([], ANN * 2)


def test_an_attribute_of_a_subclass_is_no_option_of_the_connection():
    class Counting(type(get_connection())):
        def send_messages(self, messages):
            self.last = messages
            return super().send_messages(messages)

    assert (mail(connection=Counting()), states()) == (1, ["pending"])


def test_a_subclass_may_assign_the_port_that_it_declares(server):
    class Elsewhere(type(get_connection())):
        port = None

        def __init__(self):
            super().__init__()
            self.port = server.port

    with listening(), sent_at_once("its own port"):
        mail(connection=(own := Elsewhere()))
    assert (own.port, server.recipients) == (server.port, ANN)


def test_an_opened_connection_needs_no_server():
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        with override_settings(EMAIL_PORT=down.getsockname()[1]), get_connection(timeout=1) as opened:
            assert opened.host == "127.0.0.1"
            assert opened.send_messages([EmailMessage(to=ANN), EmailMessage(), EmailMessage(to=ANN)]) == 2
    assert work() == ["succeeded"] * 2


def test_only_alerts_bypass_the_outbox_on_their_way_to_an_admin(server):
    with override_settings(ADMINS=ANN if django.VERSION >= (6,) else [("Ann", *ANN)]):
        mail_admins("Down", "")
        AdminEmailHandler().send_mail("Error", "")
        mail()
    assert (server.recipients, states()) == (ANN * 2, ["pending"])


@effect(key="own", in_doubt="hold")
def own_mail():
    return mail()


@durable_task(name="mails")
def mails():
    return mail() + own_mail()


def test_tasks_and_effects_send_their_own_mail(log, server):
    assert log.run(mails) == 2
    assert (server.recipients, [len(run.effects) for run in log.list_runs()]) == (ANN * 2, [2])


def test_the_real_backend_must_not_be_ours():
    with (
        override_settings(EFFECTLOG={"EMAIL_BACKEND": settings.EMAIL_BACKEND}),
        pytest.raises(ConfigurationError, match="the backend that sends"),
    ):
        mail()


# --- Sending ------------------------------------------------------------------------------------------------


def test_a_disconnect_before_the_data_leaves_no_doubt(server):
    mail("gone@example.com")
    assert (work(), len(server.tries), len(server.sent)) == (["succeeded"], 2, 1)


class Own(smtp.EmailBackend):
    is_on = True

    def send_messages(self, messages):
        if not self.is_on:
            return 0
        super().send_messages(messages)
        return None


def test_a_backends_0_is_a_dead_letter_and_its_none_is_a_success(log, server, monkeypatch):
    with override_settings(EFFECTLOG={"EMAIL_BACKEND": f"{__name__}.Own"}):
        monkeypatch.setattr(Own, "is_on", False)
        mail(*ANN, "busy@example.com")
        assert work() == ["failed"]
        monkeypatch.setattr(Own, "is_on", True)
        log.retry_runs(state="failed")
        assert (work(), server.recipients) == (["succeeded"] * 2, [*ANN, "busy@example.com"])


def test_a_change_of_provider_sends_no_copy_to_those_who_have_the_mail(log):
    mail(*ANN, "unknown@example.com")
    work()
    log.retry_runs(state="failed")
    with provider("resend") as requests:
        assert (work(), requests) == (["succeeded", "failed"], [])


@contextmanager
def ses(status):
    keys = {f"AWS_SES_{name}": "local" for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "REGION_NAME")}
    with provider("ses", status) as requests, override_settings(AWS_SES_AUTO_THROTTLE=None, **keys):
        settings.AWS_SES_REGION_ENDPOINT_URL = settings.ANYMAIL["SES_API_URL"]
        settings.USE_SES_V2, settings.EFFECTLOG = True, {"EMAIL_BACKEND": "django_ses.SESBackend"}
        yield requests


def test_django_ses_stores_a_mail_that_refers_to_its_request():
    with ses(200) as requests, override_settings(AWS_SES_CONFIGURATION_SET="shop"):
        rich(Templated).send()
        assert (requests[:], work(), len(requests)) == ([], ["succeeded"], 1)


@pytest.mark.parametrize(
    "reader", ["receiver", "CONFIGURATION_SET", *["TENANT"] * botocore_supports_tenants()]
)
def test_django_ses_sends_at_once_if_other_code_may_read_the_request(reader):
    seen = []

    def read(message, **_):
        seen.append(message.request)
        return "shop"

    if reader == "receiver":
        message_sent.connect(read)
    with (
        ses(200) as requests,
        override_settings(**{f"AWS_SES_{reader.upper()}": read}),
        sent_at_once("'request'"),
    ):
        Templated(to=ANN).send()
    message_sent.disconnect(read)
    assert (seen, len(requests)) == ([Templated.request], 1)


def test_the_blacklist_of_django_ses_counts_as_code_that_reads_a_table():
    with ses(200), override_settings(AWS_SES_USE_BLACKLIST=True):
        assert runs_other_code(get_connection("django_ses.SESBackend"))


def test_django_ses_is_retried_in_an_outage_but_not_after_a_lost_answer(log):
    with ses(None), log.worker():
        mail()
        until(lambda: log.list_runs()[0].error)
    with ses(429) as requests, log.worker():
        until(lambda: requests)
    with ses(0) as requests:
        assert (work(), len(requests)) == (["held"], 1)


if django.VERSION >= (6, 1):

    @pytest.mark.parametrize("way", ["to MAILERS", "and back"])
    def test_a_worker_sends_the_mail_that_was_stored_before_a_move(server, way):
        with listening() as other:
            options = {"host": "127.0.0.1", "port": server.port}
            moved = override_settings(MAILERS={"default": {"BACKEND": OUTBOX, "OPTIONS": options}})
            with moved if way == "and back" else nullcontext():
                mail()
            with moved if way == "to MAILERS" else nullcontext():
                assert work() == ["succeeded"]
        assert (server if way == "to MAILERS" else other).recipients == ANN

    def test_a_silent_mail_of_a_test_works_with_mailers(monkeypatch):
        monkeypatch.setattr(project, "test_logs", [get_log()])
        with override_settings(MAILERS={"default": {"BACKEND": OUTBOX, "OPTIONS": {"host": "nowhere"}}}):
            assert mail(fail_silently=True) == 1
        assert django.core.mail.outbox.pop().to == ANN

    @pytest.mark.parametrize("ours", [OUTBOX, "effectlog.django.mail.EmailBackend"])
    def test_the_console_fails_a_deployment_as_it_does_without_effectlog(ours):
        with override_settings(MAILERS={"default": {"BACKEND": ours}}):
            assert deploy_checks("console") == [("effectlog.E001", True)]

    def test_a_worker_uses_the_mailers_options_but_is_never_silent(server):
        with listening() as other:
            options = {"host": "127.0.0.1", "port": other.port, "fail_silently": True}
            with override_settings(MAILERS={"news": {"BACKEND": settings.EMAIL_BACKEND, "OPTIONS": options}}):
                mail("busy@example.com", using="news")
                assert (work(), server.tries, len(other.sent)) == (["succeeded"], [], 1)


def test_a_silent_server_frees_the_worker(monkeypatch):
    monkeypatch.setattr("effectlog.django._outbox_task._SMTP_TIMEOUT", 0.2)
    mail("silent@example.com")
    assert work() == ["held"]


def test_resending_stops_after_three_unanswered_copies(server):
    with override_settings(EFFECTLOG={"EMAIL_IN_DOUBT": "resend"}):
        mail("lost@example.com")
        assert work() == ["held"]
    assert [one.content for one in server.sent] == [server.sent[0].content] * 3


def test_a_check_warns_of_deferred_transactions_in_the_stores_file(monkeypatch):
    assert [one.id for one in run_checks()] == ["effectlog.W001"]
    with override_settings(EFFECTLOG={"STORE": "own.db"}):
        assert run_checks() == []
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "transaction_mode", "immediate")
    assert run_checks() == []


def deploy_checks(backend):
    with override_settings(EFFECTLOG={"EMAIL_BACKEND": f"django.core.mail.backends.{backend}.EmailBackend"}):
        assert run_checks(tags=["mail"]) == []
        return [
            (one.id, one.is_serious()) for one in run_checks(tags=["mail"], include_deployment_checks=True)
        ]


def test_a_deployment_is_warned_of_a_backend_that_delivers_nothing():
    assert deploy_checks("smtp") == []
    for backend in ("console", "dummy", "filebased", "locmem"):
        assert deploy_checks(backend) == [("effectlog.W002", False)]


def test_each_mail_of_a_transaction_looks_at_few_of_the_earlier_callbacks(server):
    looks = []

    class Callback:
        __code__ = property(looks.append)

        def __call__(self):
            assert len(states()) == 3

    with configured(STORE="callbacks.db"):
        with transaction.atomic():
            for _ in range(256):
                transaction.on_commit(Callback())
            for name in ("ann", "bo", "cy"):
                mail(f"{name}@example.com")
        assert len(looks) < 30
        work(concurrency=1)
    assert [one[:2] for one in server.recipients] == ["an", "bo", "cy"]


def test_a_deferred_sqlite_transaction_that_cannot_write_still_stores_its_mail(server):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM effectlog_runs").fetchall()
        with closing(sqlite3.connect(STORE, isolation_level=None)) as other:
            other.execute("CREATE TABLE written_meanwhile (a)")
        mail()
    assert (server.tries, states()) == ([], ["pending"])


def test_a_commit_that_survives_an_io_error_sends_no_copy(server, monkeypatch):
    apply, errors = SqliteStore._apply, [error := sqlite3.OperationalError("disk I/O error")]
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_IOERR_FSYNC, "SQLITE_IOERR_FSYNC"

    def commit_and_fail(store, db, commands):
        outcomes = apply(store, db, commands)
        if errors and CreateRuns in map(type, commands):
            raise errors.pop()
        return outcomes

    monkeypatch.setattr(SqliteStore, "_apply", commit_and_fail)
    assert (mail(), errors) == (1, [])
    assert (work(), server.recipients) == (["succeeded"], ANN)


@pytest.mark.parametrize(("using", "given"), [("default", {"STORE": "own.db"}), ("other", {})])
def test_a_transaction_in_another_database_than_the_store_counts(server, using, given):
    with configured(**given):
        with suppress(LookupError), transaction.atomic(using):
            mail("rolled.back@example.com")
            raise LookupError
        with suppress(ZeroDivisionError), transaction.atomic(using):
            transaction.on_commit(lambda: 1 / 0, using)
            (message := EmailMessage(to=ANN)).send()
            message.to[0] = "changed@example.com"
        assert (server.tries[:], work(), server.recipients) == ([], ["succeeded"], ANN)


class Scrambled(JsonCodec):
    def encode(self, value):
        return base64.b85encode(super().encode(value))

    def decode(self, data, annotation=None):
        return super().decode(base64.b85decode(data), annotation)


def command(*words):
    return subprocess.check_output([sys.executable, "-m", "effectlog", *words, "--store", STORE], text=True)


def page(path, query=""):
    app = asgi(get_log(), lambda _, action, __: "ann" if action == "look" else None)
    return asyncio.run(answer(app, "GET", f"/{path}", path, query, {"Host": "localhost"}, b""))


class TestInEachStore:
    def test_a_savepoints_rollback_discards_only_its_mail(self, server):
        with transaction.atomic():
            mail()
            with suppress(LookupError), transaction.atomic():
                mail("rolled.back@example.com")
                raise LookupError
            assert states() == []
        assert (work(), server.recipients) == (["succeeded"], ANN)

    def test_a_manual_transaction_counts(self, server):
        with closing(connection):
            transaction.set_autocommit(False)
            mail("rolled.back@example.com")
            transaction.rollback()
            mail()
            transaction.commit()
        assert (work(), server.recipients) == (["succeeded"], ANN)

    def test_mail_from_a_broken_transaction_is_sent_at_once(self, server):
        with sent_at_once("marked for rollback"), transaction.atomic():
            transaction.set_rollback(True)
            mail()
        assert server.recipients == ANN

    def test_a_store_that_refuses_leaves_the_callers_transaction_whole(self, server):
        read_only = "SET LOCAL ROLE pg_read_all_data" if url.scheme else "PRAGMA query_only = on"
        with sent_at_once(""), closing(connection), transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(read_only)
            mail()
            cursor.execute("SELECT 1")
        assert server.recipients == ANN

    def test_async_code_stores_mail_and_follows_its_callers_rollback(self, server):
        async def view(*to):
            return mail(*to)

        assert asyncio.run(view()) == 1
        with suppress(LookupError), transaction.atomic():
            async_to_sync(view)("rolled.back@example.com")
            raise LookupError
        assert (server.tries[:], work(), server.recipients) == ([], ["succeeded"], ANN)

    def test_an_invoice_of_5_mb_is_stored(self, server):
        EmailMessage(
            "Invoice", "Hello", to=ANN, attachments=[("a.pdf", pdf := random.Random(1).randbytes(5 * 2**20))]
        ).send()
        assert work() == ["succeeded"]
        assert message_from_bytes(server.sent[0].content).get_payload(1).get_payload(decode=True) == pdf

    def test_each_recipient_gets_its_own_retries(self, log, server):
        mail(*ANN, "busy@example.com", "unknown@example.com")
        assert work() == ["succeeded", "succeeded", "failed"]
        assert server.recipients == [*ANN, "busy@example.com"]
        assert server.sent[0].content == server.sent[1].content
        assert len(log.erase(correlation_id="unknown@example.com").erased) == 3

    def test_a_reset_does_not_wait_for_a_newsletter(self, server):
        for _ in range(10):
            exec("send_mail('News', '', None, ['reader@example.com'])", globals() | {"__name__": "news"})
        mail()
        work(concurrency=1)
        assert server.recipients.index(*ANN) <= 1

    def test_a_missing_worker_is_reported_at_the_callers_line(self, log, monkeypatch):
        def reports():
            monkeypatch.setattr("effectlog.django.outbox._next_look", 0.0)
            with warnings.catch_warnings(record=True, action="always") as caught:
                mail(), mail()
            return [one.filename for one in caught if "'manage.py effectlog_worker'" in str(one.message)]

        monkeypatch.setattr("effectlog.django.outbox._LOOK_TIMEOUT", 60)
        engine = get_log().run_service.engine
        assert reports() == [__file__]
        with log.worker():
            until(lambda: engine.call(engine.store.workers()).result())
            assert reports() == []
        assert reports() == [__file__]

    def test_an_operator_finds_and_erases_a_mail_by_any_recipient(self, log):
        mail("jimbo@example.com")
        EmailMessage(body="A link", to=ANN, bcc=["Bo <Bo@Example.com>"]).send()
        work()
        run, other = (one.id for one in log.list_runs())
        listed = command("runs", "--correlation", "Bo <BO@example.com>")
        assert (run in listed, other in listed) == (True, False)
        assert run.encode() in page("runs", "find=bo@example.com")["content"]
        shown = page(f"runs/{run}")["content"]
        assert (b"seven days" in shown, b"A link" in shown) == (True, False)
        command("erase", "--correlation", "bo@example.com", "--yes")
        assert [one.id for one in log.list_runs()] == [other]

    def test_an_address_matches_other_tasks_only_exactly(self, log):
        mail()
        log.enqueue(mails.with_options(correlation_id=ANN[0]))
        assert [len(log.list_runs(correlation_id=one)) for one in (ANN[0], ANN[0].upper())] == [2, 1]

    def test_a_codec_hides_the_recipient_but_not_from_a_search(self, server):
        with configured(OPTIONS={"codec": Scrambled()}) as log:
            mail("ann@private.example", *(f"reader{number}@example.com" for number in range(60)))
            assert (work(), len(server.recipients)) == (["succeeded"], 61)
            (run,) = log.list_runs(correlation_id="Ann@private.example", values=False)
        assert "private" not in repr(run)

    @pytest.mark.parametrize("how", ["its own retention", "a purge", "an erase"])
    def test_a_deleted_mail_leaves_no_key_with_a_part_of_its_address(self, log, monkeypatch, how):
        mail()
        work()
        (run,) = log.list_runs()
        if how == "a purge":
            log.purge(0)
        elif how == "an erase":
            log.erase([run.id])
        else:
            monkeypatch.setitem(hooks.retention, "effectlog.outbox", 0)
            with log.worker():
                until(lambda: not log.list_runs())
        with pytest.raises(RunNotFound, match="may have been purged"):
            log.find_run("effectlog.outbox", run.idempotency_key)

    def test_an_idle_worker_purges_only_old_mail_that_needs_no_operator(self, log, monkeypatch):
        assert hooks.retention == {"effectlog.outbox": 7 * 86400}
        mail()
        log.cancel_runs(state="pending")
        log.enqueue(mails)
        for name in ("ann", "bo", "cy", "unknown", "lost"):
            mail(f"{name}@example.com")
        with log.worker():
            until(lambda: states() == ["cancelled", *["succeeded"] * 4, "failed", "held"])
        monkeypatch.setitem(hooks.retention, "effectlog.outbox", 0)
        monkeypatch.setattr("effectlog._core.worker.maintenance.PURGE_BATCH", 2)
        with log.worker():
            until(lambda: states() == ["succeeded", "failed", "held"])
        assert log.list_runs()[-1].task == "mails"


def test_the_mail_of_a_job_whose_future_is_never_read_outlasts_an_outage_and_a_retry(log, server):
    @durable_task(name="greets_in_a_pool")
    def greet():
        with ThreadPoolExecutor(2) as pool:
            for to in "busy@example.com", "ann@example.com", "ann@example.com":
                pool.submit(send_mail, "Hello", f"Attempt {current_attempt().number}", SHOP, [to])
        if current_attempt().number == 1:
            raise OSError("the database is away")

    log.run(greet)
    assert work() == ["succeeded"] * 4
    assert sorted(server.recipients) == ["ann@example.com", "ann@example.com", "busy@example.com"]
