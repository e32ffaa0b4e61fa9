"""Unwrap the exception groups that Trio's nurseries raise."""

from __future__ import annotations


def unwrap_single(error: BaseException) -> BaseException:
    """Strip the exception groups around `error` that have only one member, and return the exception or larger group
    inside."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
