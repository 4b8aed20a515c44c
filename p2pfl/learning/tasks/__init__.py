"""The tasks that ship with the package. `p2pfl.learning.loading.built_in` lists their names and versions."""
