//! The binary `dipper-mutant`: a member with the seeded bug that `DIPPER_MUTANT` names, for the tests that must notice it.

fn main() -> std::process::ExitCode {
    let bug = std::env::var("DIPPER_MUTANT").expect("this is no product: DIPPER_MUTANT has to name a seeded bug");
    kv::mutants::choose_for_process(bug);
    raft_node::process::main()
}
