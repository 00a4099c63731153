//! The `dipper` binary, which runs one cluster member.

/// mimalloc suits a member's workload of mostly small allocations on many threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    raft_node::process::main()
}
