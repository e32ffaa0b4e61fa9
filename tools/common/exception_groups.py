"""Unwrap the exception groups that Trio's nurseries raise."""

from __future__ import annotations


def unwrap_single(error: BaseException) -> BaseException:
    """The one exception in nested groups of one; the group, where there are more."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
