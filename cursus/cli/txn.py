"""``cursus txn``: show and abort transactions."""

import click

from cursus.cli.help_layout import Group
from cursus.cli.output import json_option, print_message, print_result
from cursus.cli.target import EXIT_REFUSED, Target, run_with_client, target_options
lazy from cursus.client import Client
lazy from cursus.wire.reasons import timeout_reason


@click.group(cls=Group)
def txn() -> None:
    """Show and abort transactions."""


@txn.command()
@click.argument("transactional_id", metavar="ID")
@target_options
@json_option
def status(transactional_id: str, target: Target, as_json: bool) -> None:
    """Print the state of the latest transaction of an ID.

    The state is open, committing, committed or aborted. If the broker has aborted the transaction
    after its timeout, the command says so until the broker restarts.

    \b
    Example:
      cursus txn status transfer-17
    """

    async def work(client: Client) -> None:
        transaction = await client.transaction_status(transactional_id)
        print_result(transaction, as_json)
        if transaction.exceeded_timeout_ms is not None:
            reason = timeout_reason(transaction.exceeded_timeout_ms)
            print_message(
                f"The broker has aborted transaction {transactional_id}, because {reason}."
            )

    run_with_client(target, work)


@txn.command()
@click.argument("transactional_id", metavar="ID")
@target_options
def abort(transactional_id: str, target: Target) -> None:
    """Abort the open transaction of an ID, and fence its producer.

    The broker discards the records and offsets of the transaction. If the producer commits while
    this command runs, the commit can still succeed. A transaction that is not open is not changed.

    \b
    Example:
      cursus txn abort transfer-17
    """

    async def work(client: Client) -> int:
        state = (await client.transaction_status(transactional_id)).state
        if state == "open":
            await client.fence(transactional_id)
            print_message(
                f"The producer of {transactional_id} is fenced, and can no longer commit."
            )
        elif state == "aborted":
            print_message(
                f"Nothing was changed, because {transactional_id} has no open transaction."
            )
        else:
            print_message(
                f"error: transaction {transactional_id} is {state}, so it cannot be aborted"
            )
            return EXIT_REFUSED
        return 0

    run_with_client(target, work)
