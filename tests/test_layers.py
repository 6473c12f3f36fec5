"""No import cycles. The layers themselves are the import-linter contracts in pyproject.toml."""

import grimp
import networkx as nx


def test_no_module_imports_itself_by_a_detour():
    imports = grimp.build_graph("coxless", "coxless_model", "coxless_traces", cache_dir=None)
    graph = nx.DiGraph({module: imports.find_modules_directly_imported_by(module) for module in imports.modules})
    assert graph.has_edge("coxless.__main__", "coxless.cli")
    assert [cycle for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1] == []
