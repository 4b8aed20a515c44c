"""Adds boosted trees to an ONNX graph. Needs the extra `onnx`."""

from collections import defaultdict
from typing import Any

from onnx import TensorProto

from p2pfl.core.trees.forest import Forest
from p2pfl.core.trees.nodes import Node
from p2pfl.models.onnx_graph import ML_DOMAIN, Graph


def forest_margins(graph: Graph, forest: Forest, inputs: str) -> str:
    """Return the margins of a forest, double [rows, margins], for `inputs` [rows, columns]."""
    lists: dict[str, list[Any]] = defaultdict(list)  # ONNX takes a list of all nodes for each attribute.
    for tree_id, tree in enumerate(forest.trees):
        for node_id, node in enumerate(tree):
            for name, value in _node_attributes(forest, tree_id, node_id, node).items():
                lists[name].append(value)
    inputs = graph.add("Cast", inputs, to=TensorProto.FLOAT)  # Trees compare in float32, as XGBoost does.
    sums = graph.add("TreeEnsembleRegressor", inputs, domain=ML_DOMAIN, n_targets=forest.width, **lists)
    return graph.add("Add", graph.add("Cast", sums, to=TensorProto.DOUBLE), graph.double(forest.start))


def _node_attributes(forest: Forest, tree_id: int, node_id: int, node: Node) -> dict[str, Any]:
    """Return a node's entries in the attributes of ONNX's `TreeEnsembleRegressor`."""
    place = {
        "nodes_treeids": tree_id,
        "nodes_nodeids": node_id,
        "nodes_featureids": node.column,
        "nodes_values": float(node.cut),
    }
    is_leaf = node.left < 0
    if is_leaf:
        leaf = {
            "target_treeids": tree_id,
            "target_nodeids": node_id,
            "target_ids": tree_id % forest.width,  # With several classes, the trees take turns.
            "target_weights": float(node.value),
        }
        return place | _branch("LEAF", 0, 0, is_missing_true=False) | leaf
    left, right = node.left, node.left + 1
    if forest.categories[node.column]:  # The one level that equals the cut goes right.
        return place | _branch("BRANCH_EQ", right, left, is_missing_true=not node.missing_left)
    return place | _branch("BRANCH_LT", left, right, is_missing_true=node.missing_left)


def _branch(mode: str, if_true: int, if_false: int, *, is_missing_true: bool) -> dict[str, Any]:
    return {
        "nodes_modes": mode,
        "nodes_truenodeids": if_true,
        "nodes_falsenodeids": if_false,
        "nodes_missing_value_tracks_true": int(is_missing_true),
    }
