"""Writes one tree as XGBoost's JSON format has it, and reads it back. `forest.py` does the rest of the document."""

from typing import Any

from p2pfl.core.trees.nodes import NO_CHILD, Node

NO_PARENT = 2**31 - 1
"""What XGBoost's files have as the parent of the root."""


def written_tree(number: int, tree: list[Node], categories: tuple[bool, ...]) -> dict[str, Any]:
    """Return a tree as XGBoost stores it: one list for each attribute, with an entry for each node.

    `number` is its position in the forest. `categories` says for each column whether it is a category.
    """
    splits_category = [not node.is_leaf and categories[node.column] for node in tree]
    category_nodes = [at for at in range(len(tree)) if splits_category[at]]
    parents = {child: at for at, node in enumerate(tree) for child in node.children}
    sizes = {"num_nodes": len(tree), "num_feature": len(categories), "num_deleted": 0, "size_leaf_vector": 1}
    return {
        "id": number,
        "tree_param": {key: str(value) for key, value in sizes.items()},
        "left_children": [node.left for node in tree],
        "right_children": [NO_CHILD if node.is_leaf else node.left + 1 for node in tree],
        "parents": [parents.get(at, NO_PARENT) for at in range(len(tree))],
        "split_indices": [node.column for node in tree],
        "split_conditions": [float(node.value if node.is_leaf else node.cut) for node in tree],
        "split_type": [int(each) for each in splits_category],
        "default_left": [int(node.missing_left) for node in tree],
        "base_weights": [float(node.value) for node in tree],
        "loss_changes": [float(node.gain) for node in tree],
        "sum_hessian": [float(node.hessian) for node in tree],
        "categories": [int(tree[at].cut) for at in category_nodes],  # The levels that go right.
        "categories_nodes": category_nodes,
        "categories_segments": list(range(len(category_nodes))),
        "categories_sizes": [1] * len(category_nodes),
    }


def read_tree(tree: Any) -> list[Node]:
    """Return the nodes of a tree that `written_tree` has written."""
    return [
        Node(
            value=float(tree["base_weights"][at]),
            hessian=float(tree["sum_hessian"][at]),
            left=int(left),
            column=int(tree["split_indices"][at]),
            cut=float(tree["split_conditions"][at]),
            missing_left=bool(tree["default_left"][at]),
            gain=float(tree["loss_changes"][at]),
        )
        for at, left in enumerate(tree["left_children"])
    ]


def is_tree(tree: list[Node], columns: int) -> bool:
    """Return whether each node but the root is the child of exactly one earlier node, so that every path ends."""
    for at, node in enumerate(tree):
        if node.left != NO_CHILD and node.left <= at:
            return False
        if not 0 <= node.column < columns:
            return False
    children = sorted(child for node in tree for child in node.children)
    return bool(tree) and children == list(range(1, len(tree)))
