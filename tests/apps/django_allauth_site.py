"""A site with django-allauth. As a script, it creates its tables, prints its port and serves.

A request's ``Atomic`` header turns on ``ATOMIC_REQUESTS``, and its ``Fault`` header instructs the adapter.
"""

from wsgiref.simple_server import make_server

import django

if __name__ == "__main__":
    django.setup()

from allauth.account.adapter import DefaultAccountAdapter
from allauth.account.models import EmailAddress
from allauth.core import context
from django.contrib.auth.models import User
from django.core.handlers.wsgi import WSGIHandler
from django.core.mail import EmailMessage
from django.core.management import call_command
from django.db import connections
from django.http import HttpResponse
from django.urls import include, path

from effectlog.django import outbox


class SignedMessage(EmailMessage):
    def message(self, **options):
        rendered = super().message(**options)
        rendered["X-Signature"] = "of the site"
        return rendered


class Adapter(DefaultAccountAdapter):
    def render_mail(self, *args, **kwargs):
        mail = super().render_mail(*args, **kwargs)
        if context.request.headers.get("Fault") == "unstorable":
            return SignedMessage(mail.subject, mail.body, mail.from_email, mail.to)
        return mail

    def send_mail(self, *args, **kwargs):
        super().send_mail(*args, **kwargs)
        if context.request.headers.get("Fault") == "error":
            raise LookupError("the view fails after its mail")


def add_member(request, name):
    user = User.objects.create_user(name, f"{name}@example.com", "forgotten")
    EmailAddress.objects.create(user=user, email=user.email, verified=True, primary=True)
    return HttpResponse()


urlpatterns = [path("accounts/", include("allauth.urls")), path("add/<name>/", add_member)]


class Handler(WSGIHandler):
    def get_response(self, request):
        connections.settings["default"]["ATOMIC_REQUESTS"] = request.headers.get("Atomic") == "True"
        return super().get_response(request)


if __name__ == "__main__":
    outbox._LOOK_TIMEOUT = 60  # On a busy machine, the search for a worker would give up without a warning.
    call_command("migrate", verbosity=0)
    with make_server("127.0.0.1", 0, Handler()) as server:
        print("port", server.server_port)
        server.serve_forever()
