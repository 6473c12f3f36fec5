"""Finds the memory of CUDA graphs that a script has captured itself."""

import sys

import torch


def own_graph_memory(device: torch.device) -> list[range]:
    """Returns the addresses of the device's graph pools, except that of `torch.compile`. It lists all allocations."""
    if device.type != "cuda" or torch.cuda.get_allocator_backend() != "native":  # no other lists its pools
        return []
    trees = sys.modules.get("torch._inductor.cudagraph_trees")
    manager = trees and trees.get_manager(device.index, create_if_none_exists=False)
    others = [(0, 0), manager and tuple(manager.cuda_graphs_thread_pool)]
    return [
        range(segment["address"], segment["address"] + segment["total_size"])
        for segment in torch.cuda.memory_snapshot()
        if segment["device"] == device.index and tuple(segment["segment_pool_id"]) not in others
    ]
