"""The files that a trial of `p2pfl run` leaves in its folder for `p2pfl propose --like`."""

JOB_FILE = "job.toml"
START_FILE = "start.safetensors"
RESULT_FILE = "comparison.json"
