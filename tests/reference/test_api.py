"""The generated API pages can be looked up. `make docs` checks that they are up to date."""

import ast
import re
from dataclasses import asdict

import pytest

from shardkv.tools.cluster.local import Layout
from tests.reference.pages import PAGES, api_source

subjects = pytest.mark.parametrize("subject", ["client", "disks", "tests"])


@subjects
def test_the_contents_name_each_entry(subject: str) -> None:
    contents, _, body = PAGES[f"docs/reference/api-{subject}.md"].partition("\n## ")
    assert re.findall(r"\[(.+?)\]", contents) == re.findall(r"^###? (.*)", f"## {body}", re.MULTILINE)


@subjects
def test_defaults_are_values_and_not_names(subject: str) -> None:
    assert not re.findall(r"= (?:\w+\.)?[A-Z_]{2,}[,)]", PAGES[f"docs/reference/api-{subject}.md"])


def test_shardkv_cluster_has_the_arguments_of_a_layout() -> None:
    (signature,) = re.findall(r"shardkv_cluster\(\*, (.*)\)", api_source("tests"))
    said = {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=([^,]+)", signature)}
    layout = {name: value for name, value in asdict(Layout()).items() if name != "source"}  # only commands have one
    assert said == layout | {"cuts": False, "machine": None}
