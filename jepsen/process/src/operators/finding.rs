//! A finding in the output of `dipperctl doctor -w json`.

use std::path::PathBuf;

use serde::Deserialize;

/// A finding of doctor that is not `ok`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Finding {
    pub about: String,
    pub verdict: String,
    pub text: String,
    #[serde(default)]
    pub mend: Vec<String>,
}

impl Finding {
    pub fn is_bad(&self) -> bool {
        self.verdict.eq_ignore_ascii_case("bad")
    }

    pub fn is_kept_copy(&self) -> bool {
        self.mend.iter().any(|line| line.contains("rm -r "))
    }

    /// Returns whether the finding tells how to delete all directories of `copy`.
    pub fn names(&self, copy: &[PathBuf]) -> bool {
        let deleted = self.paths_to_delete();
        self.is_bad() && copy.iter().all(|directory| deleted.contains(directory))
    }

    pub fn paths_to_delete(&self) -> Vec<PathBuf> {
        let paths = self.mend.iter().filter_map(|line| Some(line.split_once("rm -r ")?.1));
        let paths = paths.flat_map(str::split_whitespace);
        paths.map(|path| path.trim_matches('\'').into()).collect()
    }

    pub fn whole_text(&self) -> String {
        format!("{} {}", self.text, self.mend.join(" "))
    }
}
