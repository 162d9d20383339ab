"""`rusd quota`: sets, lists and deletes prefix quotas.

The module also provides the data and notes of `rusd doctor` about prefixes.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, cast

import click

from rusd.cli.ctl.adapter import CtlClient
from rusd.cli.ctl.base import as_bytes, command, group, reject_arguments
from rusd.cli.ctl.diff_format import format_key
from rusd.cli.ctl.errors import CtlRequestError, bad_arguments_error
from rusd.cli.ctl.flags import UINT, CtlFlagType, flag, switch
from rusd.cli.ctl.insight import USAGE_METHOD, format_columns
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import Method
from rusd.config.flag_types import parse_size
from rusd.pb import quota_pb2 as pb
from rusd.pb.finding_pb2 import Finding
from rusd.pb.insight_pb2 import Grouping, UsageRequest
from rusd.runtime.replicated_rules import KEY_DELIMITER

_SET_METHOD: Final = Method("/rusd.Quota/Set", pb.PrefixQuota, pb.QuotaChangeResponse)
_DELETE_METHOD: Final = Method("/rusd.Quota/Delete", pb.QuotaDeleteRequest, pb.QuotaChangeResponse)
_LIST_METHOD: Final = Method(
    "/rusd.Quota/List", pb.QuotaListRequest, pb.QuotaListResponse, repeatable=True
)
_COUNT_POLL_S: Final = 0.2
_PREVIEW_TIMEOUT_S: Final = 600.0
"""The timeout for counting the keys of a prefix, unless --command-timeout is given.

Counting takes about 2 s per million keys.
"""
_UNIT_LETTERS: Final = "KMGT"
_TITLES: Final = ("USED", "SIZE", "MAX SIZE", "KEYS", "MAX KEYS", "PREFIX")
_LIMIT_FIELDS: Final[tuple[Literal["max_bytes", "max_keys"], ...]] = ("max_bytes", "max_keys")
_NO_LIMIT: Final = "none"
_YES_FLAG: Final = switch("yes", "Do not prompt for confirmation.")


def _limit_type(name: str, parse: Callable[[str], int]) -> CtlFlagType:
    return CtlFlagType(name, lambda text: text if text == _NO_LIMIT else parse(text))


def _format_binary_size(size: int) -> str:
    power = min(len(_UNIT_LETTERS), (size.bit_length() - 1) // 10)
    return f"{size / 1024**power:.1f} {_UNIT_LETTERS[power - 1]}iB" if power > 0 else f"{size} B"


def _format_prefix(prefix: bytes) -> str:
    return format_key(prefix) or '""'


def _required_prefix(args: tuple[str, ...]) -> bytes:
    if len(args) != 1:
        raise bad_arguments_error("give exactly one prefix, such as /registry/events/")
    return as_bytes(args)[0]


def _status_rows(status: pb.QuotaStatus) -> Iterator[tuple[str, ...]]:
    quota = status.quota
    notes = [f"each child of {_format_prefix(quota.prefix)}"] if quota.each_child else []
    notes += ["warn only"] if quota.warn_only else []
    notes += ["still counting"] if status.is_counting else []
    for usage in status.usage:
        yield (
            f"{usage.fullness:.0%}",
            _format_binary_size(usage.size),
            _format_binary_size(quota.max_bytes) if quota.HasField("max_bytes") else "-",
            str(usage.keys),
            str(quota.max_keys) if quota.HasField("max_keys") else "-",
            _format_prefix(usage.prefix) + (f" ({', '.join(notes)})" if notes else ""),
        )
    if status.omitted:
        yield "", "", "", "", "", f"... and {status.omitted} more"


def _print_quotas(session: CommandSession, response: pb.QuotaListResponse) -> None:
    rows = [row for status in response.quotas for row in _status_rows(status)]
    text = format_columns(_TITLES, rows) if rows else "No prefix quotas are set.\n"
    session.printer.print_response(response, lambda: text)


def _describe(quota: pb.PrefixQuota | None) -> str:
    if quota is None:
        return "no quota"
    parts = [f"at most {_format_binary_size(quota.max_bytes)}"] * quota.HasField("max_bytes")
    parts += [f"at most {quota.max_keys} keys"] * quota.HasField("max_keys")
    return ", ".join(
        parts + ["for each child"] * quota.each_child + ["warn only"] * quota.warn_only
    )


def _own_and_default(
    session: CommandSession, prefix: bytes
) -> tuple[pb.PrefixQuota | None, pb.PrefixQuota | None]:
    """Returns a prefix's own quota, and the one that its parent's --each-child quota gives it.

    Each is None if there is no such quota. The second applies only while the first does not exist.
    """
    own = default = None
    for status in session.call(_LIST_METHOD, pb.QuotaListRequest()).quotas:
        quota = status.quota
        if quota.prefix == prefix:
            own = quota
        elif (
            quota.each_child
            and prefix.startswith(quota.prefix)
            and prefix.find(KEY_DELIMITER, len(quota.prefix) + 1) == len(prefix) - 1
        ):
            default = quota
            default.prefix = prefix
            default.each_child = False
    return own, default


def _may_reject_more(before: pb.PrefixQuota | None, after: pb.PrefixQuota) -> bool:
    if after.warn_only:
        return False
    if before is None or before.warn_only or before.each_child != after.each_child:
        return True
    return any(
        not before.HasField(name) or getattr(after, name) < getattr(before, name)
        for name in _LIMIT_FIELDS
        if after.HasField(name)
    )


def _confirm_change(
    session: CommandSession, before: pb.PrefixQuota | None, after: pb.PrefixQuota, *, yes: bool
) -> None:
    """Shows a change, and prompts if it puts a prefix over its limit. Raises `click.Abort`."""
    is_data = session.printer.name != "simple"
    click.echo(f"before: {_describe(before)}\nafter:  {_describe(after)}", err=is_data)
    if yes or not _may_reject_more(before, after):
        return
    settings = session.settings
    timeout_s = settings.command_timeout if settings.command_timeout_given else _PREVIEW_TIMEOUT_S
    request = pb.QuotaListRequest(preview=after)
    (status,) = session.client.call(_LIST_METHOD, request, timeout_s).quotas
    if any(
        after.HasField(name) and used > getattr(after, name)
        for each in status.usage
        for name, used in zip(_LIMIT_FIELDS, (each.size, each.keys), strict=True)
    ):
        click.echo(format_columns(_TITLES, _status_rows(status)), nl=False, err=True)
        text = "Writes that grow a prefix over its limit will fail. Proceed (or pass --yes)?"
        session.confirm(text, err=True)


@command(
    "set",
    "[options] <prefix>",
    flag(
        "max-bytes",
        _limit_type("size", parse_size),
        None,
        "Limit on the total size of the live keys and their values, such as 500MiB, or none.",
    ),
    flag(
        "max-keys",
        _limit_type("uint", UINT.parse),
        None,
        "Limit on the number of live keys, or none.",
    ),
    switch(
        "each-child",
        "Limit each sub-prefix up to the next / separately, unless it has its own quota.",
        default=None,
    ),
    switch("warn-only", "Report the usage, but reject no write.", default=None),
    _YES_FLAG,
)
def set_quota(session: CommandSession, args: tuple[str, ...], yes: bool, **settings: Any) -> None:
    """Create or change the quota of a prefix.

    Settings that are not given stay as they are; --each-child=false and --warn-only=false turn
    those off. It prompts before it puts a prefix over its limit, waits until the existing keys are
    counted, and shows the usage. No key is deleted.
    """
    prefix = _required_prefix(args)
    own, default = _own_and_default(session, prefix)
    before = own or default
    quota = pb.PrefixQuota(prefix=prefix)
    quota.MergeFrom(before or pb.PrefixQuota())
    for name, value in settings.items():
        if value == _NO_LIMIT:
            quota.ClearField(cast("Any", name))
        elif value is not None:
            setattr(quota, name, value)
    if not any(map(quota.HasField, _LIMIT_FIELDS)):
        raise bad_arguments_error("a quota needs --max-bytes, --max-keys or both")
    _confirm_change(session, before, quota, yes=yes)
    session.call(_SET_METHOD, quota)
    while True:
        response = session.call(_LIST_METHOD, pb.QuotaListRequest())
        found = [each for each in response.quotas if each.quota.prefix == prefix]
        if not any(each.is_counting for each in found):
            break
        time.sleep(_COUNT_POLL_S)
    _print_quotas(session, pb.QuotaListResponse(header=response.header, quotas=found))


@command("list", "")
def list_quotas(session: CommandSession, args: tuple[str, ...]) -> None:
    """Show each quota's usage and limits."""
    reject_arguments(args)
    _print_quotas(session, session.call(_LIST_METHOD, pb.QuotaListRequest()))


@command("delete", "[options] <prefix>", _YES_FLAG)
def delete_quota(session: CommandSession, args: tuple[str, ...], yes: bool) -> None:
    """Remove the quota of a prefix. No key is deleted.

    A child returns to its parent's --each-child limits. It prompts if the child exceeds them.
    """
    prefix = _required_prefix(args)
    own, default = _own_and_default(session, prefix)
    if own and default:
        _confirm_change(session, own, default, yes=yes)
    text = f"Deleted the quota of {_format_prefix(prefix)}.\n"
    session.call_and_print(_DELETE_METHOD, pb.QuotaDeleteRequest(prefix=prefix), text)


quota = group(
    "quota", "Limit the keys and bytes under a prefix.", set_quota, list_quotas, delete_quota
)


def fetch_quota_findings(client: CtlClient) -> Sequence[Finding]:
    """Returns the prefix quotas' findings, also without a quorum. Raises `CtlRequestError`."""
    return client.call(_LIST_METHOD, pb.QuotaListRequest(serializable=True)).findings


def describe_largest_prefix(client: CtlClient) -> Iterator[str]:
    """Yields a `rusd doctor` note on what fills the database, if the user may read all keys."""
    # Group by two key levels if possible. The server rejects the request if that gives too many
    # groups, and then one level is tried.
    for depth in (2, 1):
        with suppress(CtlRequestError):
            request = UsageRequest(grouping=Grouping(depth=depth, limit=1))
            for each in client.call(USAGE_METHOD, request).groups:
                yield (
                    f"the largest prefix is {_format_prefix(each.prefix)}, with "
                    f"{_format_binary_size(each.size)} in {each.keys} keys and "
                    f"{_format_binary_size(each.old_size)} in old revisions. `rusd ctl du` shows "
                    "the details, and `rusd quota set` limits a prefix"
                )
            return
