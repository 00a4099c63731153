//! The binary `dipper`: one member of a cluster.

/// Small allocations of many threads are most of what a member does with memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    raft_node::process::main()
}
