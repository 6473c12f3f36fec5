"""What is assumed of CPython's objects holds in this interpreter. The reference is what Python itself says."""

import gc

import numpy as np
import pytest

from coxless.savepoints.inferred_state.variables.bulk import memory


def test_types_lengths_and_items_are_those_that_python_gives():
    lists = [[each + 0.5] * (each % 3) for each in range(1200)]
    addresses = memory.addresses_of(objects := [*lists, (1, 2), {1: 2}])
    assert addresses.tolist() == list(map(id, objects)) == list(map(id, memory.objects_at(addresses)))
    assert memory.types_at(addresses).tolist() == [id(type(each)) for each in objects]
    assert memory.lengths_at(addresses).tolist() == list(map(len, objects))
    fit, rows = memory.items_of_lists(addresses[:-2], 2)
    assert fit.tolist() == [len(each) == 2 for each in lists]
    assert rows.tolist() == [list(map(id, each)) for each in lists[2::3]]
    assert memory.items_of_list(id(lists), 1200).tolist() == list(map(id, lists))
    assert memory.same(lists, lists.copy()) and not memory.same(lists, [*lists[:-1], lists[-1].copy()])


def test_the_referents_of_a_dictionary_are_its_values_in_order_or_more():
    assert gc.get_referents({"a": 1, "b": [2]}, {"c": 3}) == [1, [2], 3] and len(gc.get_referents({1: 2})) == 2


@pytest.mark.parametrize("sizes", [[3, 7, 10], [1024, 1500], [1, 200], [0, 5]])
def test_a_checksum_covers_each_byte_of_its_ranges_and_no_other(sizes):
    data, starts = np.zeros(sum(sizes) + len(sizes), np.uint8), np.cumsum([0, *sizes[:-1]]) + np.arange(len(sizes))
    first, covered = memory.checksum_at(starts + data.ctypes.data, np.array(sizes)), []
    for index in range(len(data)):
        data[index] = 1
        covered += [index] * (memory.checksum_at(starts + data.ctypes.data, np.array(sizes)) != first)
        data[index] = 0
    assert covered == [start + each for start, size in zip(starts, sizes, strict=True) for each in range(size)]


WRITES = [
    *("row['a'] = 2", "row['c'] = 2", "del row['a']", "row.update(a=2)", "row |= {'c': 2}", "row.setdefault('c')"),
    *("row.pop('a')", "row.popitem()", "row.clear()", "row.__init__(a=2)", "empty.update(row)", "empty |= {'a': 1}"),
    *("owner.a = 2", "owner.c = 2", "del owner.a", "object.__setattr__(owner, 'a', 2)"),
]


@pytest.mark.skipif(not memory.HAS_VERSIONS, reason="this Python's dictionaries have no versions")
@pytest.mark.parametrize("write", WRITES)
def test_each_write_raises_the_version_also_in_specialized_code(write):
    class Owner:
        def __init__(self):
            self.a = self.b = 1

    for has_own_keys in (False, True):
        exec(f"def write(owner, row, empty): {write}", namespace := {})
        for _ in range(100):
            owner, empty = Owner(), {}
            if has_own_keys:
                owner.__dict__ = {"a": 1, "b": 1}
            addresses = memory.addresses_of([vars(owner), empty])
            is_versioned, before = memory.have_versions(addresses).all(), memory.versions_at(addresses).max()
            namespace["write"](owner, vars(owner), empty)
            assert memory.versions_at(addresses).max() > before if is_versioned else not has_own_keys
