"""The generated API pages can be looked up. `make docs` checks that they are up to date."""

import ast
import re
from dataclasses import asdict

import pytest

from shardkv.tools.cluster.layout import Layout
from tests.reference.pages import PAGES, api_source
from tests.surface.names import REACHED

subjects = pytest.mark.parametrize("subject", ["client", "disks", "tests"])


@subjects
def test_the_contents_name_each_entry(subject: str) -> None:
    contents, _, body = PAGES[f"docs/reference/api-{subject}.md"].partition("\n## ")
    assert re.findall(r"\[(.+?)\]", contents) == re.findall(r"^###? (.*)", f"## {body}", re.MULTILINE)


@subjects
def test_defaults_are_values_and_not_names(subject: str) -> None:
    assert not re.findall(r"= (?:\w+\.)?[A-Z_]{2,}[,)]", PAGES[f"docs/reference/api-{subject}.md"])


@subjects
def test_signatures_show_no_placeholder_and_no_path_of_a_type(subject: str) -> None:
    page = PAGES[f"docs/reference/api-{subject}.md"]
    signatures = re.findall(r"^####? .*\n\n[^(:\n]*([(:].*)", page, re.MULTILINE)  # each without its own name
    assert signatures
    assert not [signature for signature in signatures if re.search(r"<\w|~|\bshardkv\.", signature)]


def test_the_blocking_client_is_said_to_return_blocking_objects() -> None:
    page = PAGES["docs/reference/api-client.md"]
    returned = dict(re.findall(r"^#### SyncClient\.(scan|watch|lock)\n\n.* → (.*)", page, re.MULTILINE))
    assert returned == {"scan": "SyncScan", "watch": "SyncWatch", "lock": "SyncLock"}


def test_shardkv_cluster_has_the_arguments_of_a_layout() -> None:
    (signature,) = re.findall(r"shardkv_cluster\(\*, (.*)\)", api_source("tests"))
    said = {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=([^,]+)", signature)}
    layout = {name: value for name, value in asdict(Layout()).items() if name != "source"}  # only commands have one
    assert said == layout | {"cuts": False, "machine": None}


def test_a_simulated_cluster_lists_only_what_differs_from_its_base() -> None:
    page = PAGES["docs/reference/api-tests.md"]
    base, own = (set(re.findall(rf"^#### {name}\.(\w+)", page, re.MULTILINE)) for name in ("Cluster", "SimCluster"))
    assert own & base == {"client", "controllers"}


def test_each_public_method_of_the_network_without_sockets_has_an_entry() -> None:
    (members,) = [members for name, members in REACHED.items() if name.endswith(".SimNetwork")]
    entries = re.findall(r"^### SimNetwork\.(\w+)", PAGES["docs/reference/api-tests.md"], re.MULTILINE)
    assert entries == members.split()
