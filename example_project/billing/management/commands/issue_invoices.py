"""``manage.py issue_invoices``: create events for the ledger to book."""

from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from example_project.billing.samples import draft
from example_project.billing.services import issue_invoice


class Command(BaseCommand):
    help = "Issue sample invoices. Each one commits together with its event."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("count", type=int, help="The number of invoices.")
        parser.add_argument(
            "--priority", type=int, default=0, help="From -100 to 100. Give an import a low one."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        for _ in range(options["count"]):
            invoice = issue_invoice(draft().pk, priority=options["priority"])
            self.stdout.write(f"Issued invoice {invoice}.")
