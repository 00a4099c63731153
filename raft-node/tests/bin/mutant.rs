//! The `dipper-mutant` binary: a member with an injected bug, which the `DIPPER_MUTANT` variable selects. It is used to
//! prove that the tests detect each bug.

fn main() -> std::process::ExitCode {
    let bug = std::env::var("DIPPER_MUTANT").expect("test binary: DIPPER_MUTANT must name a bug to inject");
    kv::mutants::choose_for_process(bug);
    raft_node::process::main()
}
