"""Strategies of Hypothesis that several test files use."""

from hypothesis import strategies as st

CHARACTERS = st.characters(exclude_categories=["Cs"])
"""All but surrogates, as in a plain `st.text()`. That one encodes every character to find them, which takes several
seconds in a fresh checkout."""
