//! `jepsen check FILE`: checks a recorded history and draws its first anomaly.
//!
//! This module handles files and exit codes. `checkers` and `report` do the work.

use crate::report::{shrink::shrink, timeline::draw};
use checkers::{
    check_all, expectations_of,
    history::{Record, read},
};
use clap::Args;
use std::{
    collections::BTreeMap,
    fs::write,
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Check a history. Exits with 0 if it is correct, 1 if it has anomalies, and 2 if it cannot be checked.
#[derive(Args)]
pub struct Check {
    /// History file with one JSON record per line.
    file: PathBuf,
    /// Write a shrunk timeline of the first anomaly to this HTML file, and a .txt version next to it.
    #[arg(long)]
    html: Option<PathBuf>,
}

/// Maximum number of anomalies printed per kind.
const PRINTED_MAX: usize = 5;

impl Check {
    /// Checks the file and returns the exit code.
    pub fn run(&self) -> ExitCode {
        match self.check() {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::from(1),
            Err(why) => {
                eprintln!("{}: {why}", self.file.display());
                ExitCode::from(2)
            }
        }
    }

    fn check(&self) -> Result<bool, String> {
        let history = read(&self.file)?;
        let operations = history
            .iter()
            .filter(|record| matches!(record, Record::Operation(_)))
            .count();
        if operations == 0 {
            return Err("the history has no operations to check".to_owned());
        }
        let expectations = expectations_of(&history);
        if expectations.search.steps_max == 0 {
            println!("skipped: the history's expectations disable the linearizability search");
        }
        let anomalies = check_all(&history, &expectations);
        println!(
            "{operations} operations, {} records, {} anomalies",
            history.len(),
            anomalies.len()
        );
        let mut printed: BTreeMap<&str, usize> = BTreeMap::new();
        for anomaly in &anomalies {
            let count = printed.entry(&anomaly.name).or_default();
            *count += 1;
            if *count <= PRINTED_MAX {
                println!("{} ({}): {}", anomaly.name, anomaly.checker, anomaly.text);
            }
        }
        for (name, count) in printed.iter().filter(|(_, count)| **count > PRINTED_MAX) {
            println!("{name}: {count} in total");
        }
        if let (Some(out), Some(first)) = (&self.html, anomalies.first()) {
            let shrunk = shrink(&history, first, &expectations);
            let title = format!("{}: {}", self.file.display(), first.name);
            let drawing = draw(&title, &shrunk.history, std::slice::from_ref(&shrunk.anomaly));
            let text = out.with_extension("txt");
            save(out, &drawing.html)?;
            save(&text, &drawing.text)?;
            println!("timeline written to {} and {}", out.display(), text.display());
        }
        Ok(anomalies.is_empty())
    }
}

fn save(path: &Path, content: &str) -> Result<(), String> {
    write(path, content).map_err(|error| format!("{}: {error}", path.display()))
}
