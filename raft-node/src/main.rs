//! The `dipper` binary, which runs one cluster member.

use raft_node::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    raft_node::process::main()
}
