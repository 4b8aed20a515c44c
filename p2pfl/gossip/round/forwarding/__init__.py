"""The two roles in `stages/forward.py`: asking others for an upload that does not come, and fetching it for them."""
