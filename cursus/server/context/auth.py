"""Logins, the permissions that commands need, and topic policies.

If a command contains a login, the broker checks this login first. It then checks whether the client
is logged in, whether it has each permission that the command needs, and whether the policy of the
topic permits the command. Without ``enable_sasl``, every client can use every command, and the
broker checks topic policies with an empty principal.

Source: docs/spec/broker.md, section 6.5; docs/spec/wire-v2.md, section 11.
"""

import hmac
import logging
from collections.abc import Iterable, Mapping
from typing import Final, Literal

from cursus.formats.metadata.manifest import TopicDefinition
from cursus.server.context.responses import refuse
from cursus.server.context.session import Session
from cursus.settings.table import Config, User
from cursus.wire.frame import Command

log = logging.getLogger(__name__)

Access = Literal["read", "write"]
WILDCARD: Final = "*"
_AUTHENTICATION_FAILED: Final = "authentication_failed"
#: Number of failed logins per host that are answered without delay.
_UNDELAYED_FAILURES: Final = 10
#: Seconds to wait after each failed login of a host. The last value applies to all later failures.
_DELAYS: Final = (0.0,) * _UNDELAYED_FAILURES + (0.1, 0.2, 0.4, 0.8, 1.6, 3.0)
#: If a host has no failed login for this number of seconds, the broker forgets all earlier failed
#: logins from this host.
_RESET_SECONDS: Final = 60.0
_MAX_HOSTS: Final = 10_000


class Security:
    """Checks the logins and permissions of the configured users."""

    def __init__(self, config: Config) -> None:
        self.enabled = config.enable_sasl
        #: For each host, the number of failed logins and the time of the last one.
        self._failures: dict[str, tuple[int, float]] = {}
        self._users = {user.principal: user for user in config.sasl_users}

    @property
    def users(self) -> Iterable[User]:
        """The users who can log in."""
        return self._users.values()

    def replace_users(self, users: Iterable[User]) -> set[str]:
        """Use other users. Return the principals who have lost their token or a permission."""
        old_users = self._users
        self._users = {user.principal: user for user in users}
        return {
            name
            for name, user in old_users.items()
            if _has_lost_access(user, self._users.get(name))
        }

    def log_in(self, session: Session, principal: str, token: str) -> None:
        """Log in a client, or refuse the login with ``authentication_failed``."""
        user = self._users.get(principal) if self.enabled else None
        expected = user.token if user is not None else ""
        # Compare the token even if the name is unknown, so that the response time does not reveal
        # names.
        token_matches = hmac.compare_digest(_encode_text(expected), _encode_text(token))
        if user is None or not token_matches:
            raise refuse(_AUTHENTICATION_FAILED, mechanism="PLAIN")
        session.principal = principal
        session.authenticated = True

    def count_failed_login(self, session: Session, now: float) -> float:
        """Count a failed login, and return how many seconds to wait before answering.

        The first failed logins from a host are answered without delay. The delay then doubles with
        each failure, up to a limit.
        """
        host = session.peer.rpartition(":")[0]
        if len(self._failures) >= _MAX_HOSTS:
            self._failures.clear()
        count, last_failure = self._failures.get(host, (0, now))
        if now - last_failure > _RESET_SECONDS:
            count = 0
        self._failures[host] = count + 1, now
        # Log only the first failure, and the first one that is delayed.
        if count in {0, _UNDELAYED_FAILURES}:
            log.warning("failed login from %s", session.peer)
        return _DELAYS[min(count, len(_DELAYS) - 1)]

    def authorize(
        self,
        session: Session,
        command: Command,
        arguments: Mapping[str, str],
        permissions: Iterable[str],
    ) -> None:
        """Refuse a command if its sender may not use it. ``arguments`` can contain a login."""
        self._log_in_from_arguments(session, arguments)
        if not self.enabled:
            return
        if not session.authenticated:
            raise refuse("authentication_required", command=command.name)
        user = self._users.get(session.principal)
        if user is None:
            raise refuse(_AUTHENTICATION_FAILED, principal=session.principal)
        for permission in permissions:
            if not has_permission(user, permission):
                raise refuse(
                    "NOT_AUTHORIZED_FOR_OPERATION", command=command.name, permission=permission
                )

    def _log_in_from_arguments(self, session: Session, arguments: Mapping[str, str]) -> None:
        principal, token = arguments.get("principal"), arguments.get("auth_token")
        if not principal and not token:
            return
        if not principal or not token:
            reason = "principal_and_auth_token_required"
            raise refuse("invalid_auth", reason=reason)
        self.log_in(session, principal, token)


def _has_lost_access(before: User, after: User | None) -> bool:
    """Was the user removed, given another token, or deprived of a permission?"""
    if after is None or after.token != before.token:
        return True
    return not all(has_permission(after, permission) for permission in before.permissions)


def has_permission(user: User, permission: str) -> bool:
    """Does a user have a permission?"""
    return permission in user.permissions or WILDCARD in user.permissions


def may_use(definition: TopicDefinition, principal: str, access: Access) -> bool:
    """Does the policy of a topic allow this access?

    An access list never admits an empty principal.
    """
    policy, principal = definition.policy, principal.strip()
    if policy.auth_policy == "acl":
        acl = policy.read_acl if access == "read" else policy.write_acl
        names = {name.strip() for name in acl}
        return bool(principal) and (principal in names or WILDCARD in names)
    return policy.auth_policy != f"deny_{access}"


def _encode_text(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
