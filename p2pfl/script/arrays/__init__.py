"""Scripts whose model is no torch module, but arrays, a module of Flax's NNX, or a Keras model.

Read `weights.py` first. A *nest* is a pytree: dicts, lists and tuples inside each other. A *leaf* is an array or number
in it, and its key is its dotted path, such as `layers.0.bias`. A *holder* adapts one kind of object that has leaves.

No file imports a framework. They take it from `sys.modules`: whoever has one of its objects has imported it.
"""
