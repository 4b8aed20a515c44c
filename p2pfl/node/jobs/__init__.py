"""What runs in a job's process, with one file for each kind of job."""
