"""The cost table: CPU time of each kind of request and command, on Dipper and on etcd."""
