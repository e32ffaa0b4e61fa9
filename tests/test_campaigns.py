"""`--long-cases` plays a sample of each campaign."""

import pytest

from tests.support.campaigns import pytest_collection_modifyitems


def test_each_test_keeps_an_even_sample_of_its_long_cases_and_all_its_other_cases(request, monkeypatch) -> None:
    def case(name: str, *marks: pytest.MarkDecorator) -> pytest.Item:
        item = pytest.Function.from_parent(request.node.parent, name=name, callobj=lambda: None)
        for mark in marks:
            item.add_marker(mark)
        return item

    in_ci = [case(f"test_many[{seed}]") for seed in range(5)]
    many = [case(f"test_many[{seed}]", pytest.mark.long) for seed in range(5, 14)]
    few = [case(f"test_few[{seed}]", pytest.mark.long) for seed in range(2)]
    items, deselected = [*in_ci, *many, *few], []
    monkeypatch.setattr(request.config.option, "long_cases", 3)
    monkeypatch.setattr(request.config.hook, "pytest_deselected", lambda items: deselected.extend(items))
    pytest_collection_modifyitems(request.config, items)
    assert items == [*in_ci, *many[::3], *few]
    assert len(deselected) == 6
