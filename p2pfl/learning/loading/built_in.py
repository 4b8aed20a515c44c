"""The names and versions of the built-in tasks. Imports no task, because torch takes seconds to load.

For a built-in task, a charter's `task.sha256` names a version, not the bytes of a file. So a task can be mended, as
long as it computes the same: `tests/released` checks that. A change that members must make together is a new version,
with a class of its own and any new value of 64 hexadecimal digits. Version 1 has the hash that its file had in 0.1.0.
"""

from p2pfl.core.terms import TABULAR_3

BUILT_IN: dict[str, dict[str, str]] = {
    "digits": {"6a2dafe21f0690e2fd4b3968be15e17458be218fe5dca750d7fdf619b281a6ef": "digits:Digits"},
    "breast-cancer": {"7789ce9cbcbf44828e67df94a640eed39c377a79f6ba0861e72051c88468442f": "breast_cancer:BreastCancer"},
    "quadratics": {"4b09b56b1818b2915142edfadb2640bf9a84293181cd164eac709369fed96eaf": "quadratics:Quadratics"},
    "synthetic": {"9339e03e5dcec0b37547dbf93d093e23177d5f69000ecfdbad8515e5feba913c": "synthetic:Synthetic"},
    "tabular": {
        "e749ae592f50dddae71f34fbfaf97806bda84b4d1328dfcff18b23b49ea71ef8": "tabular:Tabular",
        "95d2943209894d1dd2bc9dcb2f020449fffb1fecfe5470cbeef4ebffafd40241": "tabular_2:Tabular2",
        TABULAR_3: "tabular_3:Tabular3",
    },
    "credit": {"42d77c52d00bac87e96c06a9e3f58a06fab8a64a5553ed5053ff612ab7d36d5a": "credit:Credit"},
    "cifar10": {"b2f6d6d64f2dc40bc2ffaea9127e34894292ba159f44cfc5e5ce2720832d97a3": "images:Cifar10"},
    "cifar10-resnet": {"bf943e9e0220fe981d9103b76c4b97a5d18ab07e88f35fe8200371f57214bcfc": "resnet:Cifar10Resnet"},
    "mnist": {"b2f6d6d64f2dc40bc2ffaea9127e34894292ba159f44cfc5e5ce2720832d97a3": "images:Mnist"},
    "femnist": {"772a9b4ec950943167079904e841598c72dd9195cd5f84a2128f21c408f56cd2": "leaf:Femnist"},
    "shakespeare": {"772a9b4ec950943167079904e841598c72dd9195cd5f84a2128f21c408f56cd2": "leaf:Shakespeare"},
    "script": {"1610b1b1adc17e5c858c67f0c1a33344459f8cba3257b45538b7af17a1d45db6": "script:Script"},
}
"""Name -> version -> `module:class` in `p2pfl.learning.tasks`. New charters get the last version."""
