"""The command ``manage.py effectlog_worker``."""

from typing import Any

from django.core.management import BaseCommand

from effectlog.cli.embedded import add_worker_options, run_worker


class Command(BaseCommand):
    help = "Execute runs of the tasks that the apps' 'tasks' modules and the MODULEs declare."

    def add_arguments(self, parser: Any) -> None:
        add_worker_options(parser, concurrency=20)  # Each attempt may hold a database connection.

    def handle(self, *_: Any, **options: Any) -> None:
        run_worker("effectlog.django.project:configured_log", options)
