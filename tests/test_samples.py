"""The comparison of a page's sample with real output notices a wrong sample."""

import pytest

from tests.support.samples import CODE, MACHINE, RUN, assert_is_excerpt

OUTPUT = (
    "12 peers  started in /tmp/a\nhash 3fa9c2 at 1.250\nall is well\nconfiguration 12 in term 7\nserver-0-1 restarted\n"
    'version 1\nversion=1\n"version": 1\n'
)


@pytest.mark.parametrize(
    ("sample", "varies"),
    [
        ("12 peers  started in /srv\n...\nall is well", MACHINE),
        ("hash ... at 1.250\nall ...", MACHINE),
        ("hash 00ab11 at 1.999", CODE),
        (" 12 peers started ...", RUN),
        ("configuration 12 in term 31", RUN),
        ("server-0-2 restarted", RUN),
    ],
)
def test_a_sample_may_have_cuts_and_differ_in_what_varies(sample, varies):
    assert_is_excerpt(sample, OUTPUT, varies)


@pytest.mark.parametrize(
    ("sample", "varies"),
    [
        ("all is lost", RUN),
        ("all is", RUN),
        ("is well", RUN),
        ("all is well\n...\nhash ...", RUN),
        ("12 peers ...\nall is well", RUN),
        ("22 peers ...", RUN),
        ("version 2", RUN),
        ("version=2", RUN),
        ('"version": 2', RUN),
        ("configuration 13 in term 7", RUN),
        ("configuration 12 in term 31", CODE),
        ("hash 00ab11 at 1.250", MACHINE),
    ],
)
def test_other_words_another_order_and_an_unmarked_cut_are_found(sample, varies):
    with pytest.raises(AssertionError, match="the page differs"):
        assert_is_excerpt(sample, OUTPUT, varies)
