//! The `dipper-mutant` binary: a member with the injected bug that `DIPPER_MUTANT` names. It proves that tests detect
//! the bug.

fn main() -> std::process::ExitCode {
    let bug = std::env::var("DIPPER_MUTANT").expect("test binary: DIPPER_MUTANT must name a bug to inject");
    kv::mutants::choose_for_process(bug);
    raft_node::process::main()
}
