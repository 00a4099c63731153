"""Ages a cluster by the number of events, and checks that nothing keeps growing."""
