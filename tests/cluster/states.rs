//! Crosses every state of a member or a cluster with every RPC, command, console page and background job.
//!
//! A cell gives the right result, or is refused in time with a message that names the state and the next step. Which of
//! the two depends on the state and on the operation's class: see `expectations`. Each test starts one cluster, runs all
//! cells on it, and lists those that have failed.
#![allow(
    clippy::enum_glob_use,
    clippy::match_same_arms,
    reason = "the rows and expectations are tables"
)]

mod cell;
mod commands;
mod expectations;
mod jobs;
mod pages;
mod rpcs;
mod scene;
mod seed;

use std::{sync::Mutex, thread, time::Duration};

use self::{
    cell::{Action, Cell, Row},
    expectations::State,
    jobs::Jobs,
    scene::{Scene, VOTERS},
};

/// Maximum number of commands that run concurrently. A refused one mostly waits for its timeout.
const COMMANDS_MAX: usize = 32;
/// Interval between the starts of the first commands, which keeps them from starving the members.
const STAGGER: Duration = Duration::from_millis(40);

fn check(state: State) {
    let mut scene = Scene::enter(state);
    let jobs = Jobs::observe(&scene);
    let rows = rpcs::rows(state).into_iter().chain(commands::rows());
    let rows = rows.filter(|row| !(row.is_slow && state.serves(row.class)));
    let (exclusive, shared): (Vec<_>, Vec<_>) = rows.partition(|row| row.is_exclusive);

    let mut cells = pages::open_all(&scene);
    cells.extend(run_concurrently(&scene, shared));
    let mut faults = jobs.faults(&scene);

    scene.hold_membership();
    let (served, refused): (Vec<_>, Vec<_>) = exclusive.into_iter().partition(|row| state.serves(row.class));
    cells.extend(run_concurrently(&scene, refused));
    cells.extend(served.into_iter().map(|row| run(&scene, row)));

    if state == State::ClosedByMove {
        testkit::members::reopen_moved(scene.subject_url(), None);
    }
    scene.leave();
    let contents = seed::contents(&scene.cluster.rpc(VOTERS - 1));
    faults.extend(cells.iter().filter_map(|cell| cell.fault(state, &contents)));
    faults.extend(jobs::faults_afterwards(&scene));
    for cell in &cells {
        println!("{cell}");
    }
    assert!(faults.is_empty(), "{state:?}:\n{}", faults.join("\n\n"));
}

fn run_concurrently(scene: &Scene, rows: Vec<Row>) -> Vec<Cell> {
    let (rpcs, commands): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| matches!(row.action, Action::Rpc(..)));
    let workers = commands.len().min(COMMANDS_MAX);
    let queue = Mutex::new(commands.into_iter());
    let next = || queue.lock().unwrap().next();
    thread::scope(|scope| {
        let rpcs = rpcs.into_iter().map(|row| scope.spawn(move || vec![run(scene, row)]));
        let mut threads: Vec<_> = rpcs.collect();
        for _ in 0..workers {
            thread::sleep(STAGGER);
            threads.push(scope.spawn(|| std::iter::from_fn(next).map(|row| run(scene, row)).collect()));
        }
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

fn run(scene: &Scene, row: Row) -> Cell {
    let row = row.map_text(|text| scene.fill_in(text));
    Cell::measure(row, |row| match &row.action {
        Action::Rpc(rpc, request) => rpcs::send(scene, row, *rpc, request),
        Action::Command(line) => commands::run(scene, row, line),
        Action::Page(_) => unreachable!("one browser opens all pages"),
    })
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn learner_tells_the_truth() {
    check(State::Learner);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn member_that_catches_up_tells_the_truth() {
    check(State::CatchingUp);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cut_off_member_tells_the_truth() {
    check(State::CutOff);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_without_quorum_tells_the_truth() {
    check(State::NoQuorum);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn paused_member_tells_the_truth() {
    check(State::Paused);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_with_nospace_alarm_tells_the_truth() {
    check(State::NoSpace);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_with_corrupt_alarm_tells_the_truth() {
    check(State::Corrupt);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn drained_member_tells_the_truth() {
    check(State::Drained);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn standby_tells_the_truth() {
    check(State::Following);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_closed_by_a_move_tells_the_truth() {
    check(State::ClosedByMove);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_with_a_moved_prefix_tells_the_truth() {
    check(State::MovedPrefix);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn cluster_being_restored_tells_the_truth() {
    check(State::Restoring);
}

#[test]
#[ignore = "make test-faults, alone: needs root and Chromium, and limits latency"]
fn half_upgraded_cluster_tells_the_truth() {
    check(State::HalfUpgraded);
}
