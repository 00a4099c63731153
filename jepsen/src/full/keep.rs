//! Saves counter-examples next to the results: the history, and a timeline of the anomaly.
//!
//! `report::timeline` draws the timeline.

use crate::report::{shrink::shrink, timeline::draw};
use checkers::{
    Anomaly, expectations_of,
    history::{self, Record},
};
use sim::{Plan, campaign::history_of};
use std::{fs, path::Path};

const FOLDER: &str = "counter-examples";

/// Saves the counter-example of a failing seed: the history and a shrunk timeline or, if the run stopped at a violated
/// invariant, the panic message. Returns the path of the main file, relative to `directory`.
pub fn seed(directory: &Path, plan: &Plan, why: &str) -> std::io::Result<String> {
    let name = format!("sim-seed-{}", plan.seed);
    let Some((history, anomalies)) = history_of(plan) else {
        return text(directory, &name, why);
    };
    let Some(first) = anomalies.first() else {
        return text(
            directory,
            &name,
            &format!("{why}\nThe failure did not reproduce on a second run."),
        );
    };
    let shrunk = shrink(&history, first, &expectations_of(&history));
    save(directory, &name, &history, &shrunk.history, &shrunk.anomaly)
}

/// Saves the history and timeline of a real-process scenario. Such histories are long, so the timeline shows the
/// records around the anomaly without shrinking. `jepsen check --html` can shrink the history later.
pub fn real(directory: &Path, name: &str, history: &[Record], first: &Anomaly) -> std::io::Result<String> {
    save(directory, name, history, history, first)
}

fn save(
    directory: &Path,
    name: &str,
    history: &[Record],
    drawn: &[Record],
    anomaly: &Anomaly,
) -> std::io::Result<String> {
    let folder = directory.join(FOLDER);
    fs::create_dir_all(&folder)?;
    history::write(&folder.join(format!("{name}.jsonl")), history)?;
    let title = format!("{name}: {}", anomaly.name);
    let drawing = draw(&title, drawn, std::slice::from_ref(anomaly));
    fs::write(folder.join(format!("{name}.txt")), drawing.text)?;
    fs::write(folder.join(format!("{name}.html")), drawing.html)?;
    Ok(format!("{FOLDER}/{name}.html"))
}

fn text(directory: &Path, name: &str, why: &str) -> std::io::Result<String> {
    fs::create_dir_all(directory.join(FOLDER))?;
    let path = format!("{FOLDER}/{name}.txt");
    fs::write(directory.join(&path), format!("{why}\n"))?;
    Ok(path)
}
