"""The scenes of the cost table, one group per file. `catalog` lists them."""
