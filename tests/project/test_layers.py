"""No import cycles. The layers themselves are the import-linter contracts in pyproject.toml."""

import grimp
import networkx as nx


def test_no_module_imports_itself_by_a_detour():
    imports = grimp.build_graph("coxless", "coxless_model", "coxless_traces", cache_dir=None)
    graph = nx.DiGraph({module: imports.find_modules_directly_imported_by(module) for module in imports.modules})
    assert graph.has_edge("coxless.__main__", "coxless.cli")
    assert [cycle for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1] == []


def test_the_launcher_and_the_trainers_do_not_import_data_parallel():
    imports = grimp.build_graph("coxless", cache_dir=None, exclude_type_checking_imports=True)
    used = imports.find_upstream_modules("coxless.cli.run_command")
    used |= imports.find_upstream_modules("coxless.savepoints.trainers", as_package=True)
    assert {"coxless.savepoints.machine", "coxless.savepoints.rank.engine"} <= used
    assert [each for each in used if each.startswith(("coxless.training", "coxless.hosts"))] == []
