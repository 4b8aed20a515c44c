"""Boosted trees on all members' columns, whose gradients, nodes and histograms stay in secret shares.

They continue a *start*: usually the trees that the label holder has grown alone (`p2pfl.vertical.trees`). It grows them
with one partner after the other; each such *turn* is a computation of two members, without a dealer.
docs/design/vertical-shares.md has the protocol. The files, in the order in which to read them:

* `members.py`: the scripts of the label holder and of a partner, from the first message to the stored parts.
* `plan.py`: what they tell each other in the clear before the first tree.
* `questions.py`: the yes/no questions that a member may ask about its columns.
* `turn.py`: one turn. It grows trees until the held-out loss no longer falls.
* `targets.py`: what the trees are fitted to, which only the label holder knows.
* `losses.py`: gradients, hessians and the held-out loss, for two classes and for a number.
* `tree.py`: one tree. It splits the nodes level by level, and gives each row its leaf.
* `scores.py`: which question a level asks.
* `steps.py`: the nodes' Newton steps, and the leaves.
* `columns.py`: what a tree needs of the members' columns: sums for each question, and the answers to one.
* `opened.py`: the ordinary model that the label holder gets if all partners consent to open leaves.
* `credit.py`: what a turn is compared with, to tell what its partner adds.
* `clear_trees.py`: the same form of trees without a partner, for that comparison.
* `thinning.py`: which rows the label holder leaves out, if it has too many.
"""
