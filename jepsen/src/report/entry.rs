//! `jepsen report`: renders the complete or partial results of `jepsen full`.
//!
//! Missed targets appear in the report but do not affect the exit code, because `jepsen full` already fails on them.

use super::{content, markdown, page, plot, targets::Results};
use crate::results::{self, ResultLine};
use clap::Args;
use std::{fs, path::PathBuf, process::ExitCode};

/// File name of the plot.
const PLOT: &str = "failover.svg";

/// Arguments of `jepsen report`.
#[derive(Args)]
pub struct Write {
    /// Results directory of `jepsen full`.
    #[arg(long, default_value = "judge-results")]
    from: PathBuf,
    /// Output directory for report.html, report.md and failover.svg.
    #[arg(long)]
    to: PathBuf,
}

/// A report rendered in each output format.
pub struct Rendered {
    pub html: String,
    pub markdown: String,
    pub svg: Option<String>,
}

/// Returns the paths of the counter-example timelines to copy next to the report. The history files are not copied.
fn drawings(lines: &[ResultLine]) -> Vec<&str> {
    let mut kept: Vec<Option<&String>> = Vec::new();
    for line in lines {
        match line {
            ResultLine::Seeds(seeds) => kept.extend(seeds.failures.iter().map(|failure| failure.kept.as_ref())),
            ResultLine::Real(real) => kept.push(real.kept.as_ref()),
            _ => {}
        }
    }
    kept.into_iter().flatten().map(String::as_str).collect()
}

/// Renders the results in each output format.
pub fn render(lines: &[ResultLine]) -> Rendered {
    let report = content::of(lines);
    let svg = plot::draw(&Results::of(lines));
    Rendered {
        html: page::render(&report, svg.as_deref()),
        markdown: markdown::render(&report, svg.as_ref().map(|_| PLOT)),
        svg,
    }
}

impl Write {
    /// Writes the report files.
    pub fn run(&self) -> ExitCode {
        match self.write() {
            Ok(()) => ExitCode::SUCCESS,
            Err(why) => {
                eprintln!("jepsen report: {why}");
                ExitCode::from(2)
            }
        }
    }

    fn write(&self) -> Result<(), String> {
        let lines = results::read(&self.from)?;
        let rendered = render(&lines);
        let with_path = |error: std::io::Error| format!("{}: {error}", self.to.display());
        fs::create_dir_all(&self.to).map_err(with_path)?;
        for drawing in drawings(&lines) {
            let to = self.to.join(drawing);
            fs::create_dir_all(to.parent().unwrap_or(&self.to)).map_err(with_path)?;
            let from = self.from.join(drawing);
            fs::copy(&from, &to).map_err(|error| format!("{}: {error}", from.display()))?;
        }
        let files = [
            ("report.html", Some(rendered.html)),
            ("report.md", Some(rendered.markdown)),
            (PLOT, rendered.svg),
        ];
        for (name, text) in files {
            let path = self.to.join(name);
            match text {
                Some(text) => fs::write(&path, text).map_err(with_path)?,
                // Remove a stale plot, which would look like part of this report.
                None if path.exists() => fs::remove_file(&path).map_err(with_path)?,
                None => continue,
            }
            println!("{}", path.display());
        }
        Ok(())
    }
}
