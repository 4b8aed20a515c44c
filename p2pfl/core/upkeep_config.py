"""The tables `[notices]` and `[retention]` of `peer.toml`."""

from typing import Annotated, Literal, get_args

from pydantic import Field, field_validator, model_validator

from p2pfl.core.settings import Settings

NoticeEvent = Literal[
    "job_waits", "change_waits", "approval_lapses", "job_ended", "job_failed", "member_away", "disk_low",
    "results_expire", "table_warning", "job_passed_over", "left_out", "script_ended", "script_down", "member_line",
]  # fmt: skip
MAX_URLS = 16
MAX_COMMAND_WORDS = 64


class NoticesConfig(Settings):
    """Where `p2pfl serve` sends notifications to its operator. A notification has no figure of any data.

    Attributes:
        urls: up to 16 URLs of Apprise, for mail, webhooks and chats. They need the extra `notices`.
        command: a program and its arguments. It runs for each notification, without a shell, and gets JSON as its
            input.
        events: what is worth a notification.
        away_hours: after how long a member that cannot be reached is reported.
        disk_bytes: the free space below which the disk counts as nearly full.
    """

    urls: tuple[str, ...] = Field(default=(), repr=False)
    command: tuple[str, ...] = Field(default=(), repr=False)
    events: Annotated[tuple[NoticeEvent, ...], Field(strict=False)] = get_args(NoticeEvent)
    away_hours: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 6.0
    disk_bytes: Annotated[int, Field(ge=0)] = 1_000_000_000

    # The usual errors quote the wrong value, and reach the log. Here it may be a password, so these checks come first.

    @model_validator(mode="before")
    @classmethod
    def _check_table(cls, value: object) -> object:
        if not isinstance(value, dict | cls):
            raise ValueError("write one table [notices], with urls or command in it")  # noqa: TRY004 - pydantic's way
        return value

    @field_validator("urls", mode="before")
    @classmethod
    def _check_urls(cls, value: object) -> tuple[str, ...]:
        return _texts(value, MAX_URLS, '["mailtos://..."]')

    @field_validator("command", mode="before")
    @classmethod
    def _check_command(cls, value: object) -> tuple[str, ...]:
        return _texts(value, MAX_COMMAND_WORDS, '["program", "argument"], since no shell splits it')

    @field_validator("events", mode="before")
    @classmethod
    def _check_events(cls, value: object) -> object:
        if not isinstance(value, list | tuple) or any(each not in get_args(NoticeEvent) for each in value):
            raise ValueError(f"write a list of some of {', '.join(get_args(NoticeEvent))}")
        return value


def _texts(value: object, most: int, example: str) -> tuple[str, ...]:
    """Return a list of texts as a tuple, or raise an error that does not quote it. The first must not be empty."""
    if isinstance(value, list | tuple) and len(value) <= most:
        texts = tuple(each for each in value if isinstance(each, str) and "\0" not in each)
        is_first_empty = len(texts) > 0 and texts[0] == ""
        if len(texts) == len(value) and not is_first_empty:
            return texts
    raise ValueError(f"write a list of at most {most} texts, such as {example}")


class RetentionConfig(Settings):
    """How long `p2pfl serve` keeps the results, lists of ids and checkpoints of jobs.

    Attributes:
        days: the days after a job's end. The peer announces each removal a day before. None to keep all.
    """

    days: Annotated[int, Field(ge=1, le=36_500)] | None = None
