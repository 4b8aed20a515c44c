"""The studies, one in each file. `p2pfl.studies.catalog` lists them."""
