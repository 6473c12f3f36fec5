"""What is assumed of CPython's objects holds in this interpreter. The reference is what Python itself says."""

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


@pytest.mark.parametrize("sizes", [[3, 7, 10], [1024, 1500], [1, 200], [0, 5]])
def test_a_checksum_covers_each_byte_of_its_ranges_and_no_other(sizes):
    data, starts = np.zeros(sum(sizes) + len(sizes), np.uint8), np.cumsum([0, *sizes[:-1]]) + np.arange(len(sizes))
    first, covered = memory.checksum_at(starts + data.ctypes.data, np.array(sizes)), []
    for index in range(len(data)):
        data[index] = 1
        covered += [index] * (memory.checksum_at(starts + data.ctypes.data, np.array(sizes)) != first)
        data[index] = 0
    assert covered == [start + each for start, size in zip(starts, sizes, strict=True) for each in range(size)]
