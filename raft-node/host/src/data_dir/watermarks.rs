//! The WATERMARKS file, which records how far each peer's log has come, so that a rolled-back peer is detected after a
//! restart too. `replica/src/replication/rollback.rs` describes the protocol.
//!
//! An older or missing file only weakens the detection, so the file is optional, and earlier releases may ignore it.

use std::{io, path::PathBuf};

use proto::node::Watermark;
use replica::{MemberId, Watermarks};

use super::{DataDir, small_file};
use crate::StartError;

/// A handle to the WATERMARKS file.
#[derive(Clone, Debug)]
pub struct WatermarksFile {
    path: PathBuf,
    /// Names the directory's incarnation. A new cluster can have the same member IDs as an earlier one, so a leftover
    /// file must not apply to it.
    first_line: String,
}

impl DataDir {
    pub fn watermarks_file(&self) -> WatermarksFile {
        WatermarksFile {
            path: self.root.join("WATERMARKS"),
            first_line: format!("dipper watermarks of {}", self.incarnation),
        }
    }
}

impl WatermarksFile {
    pub fn read(&self) -> Result<Watermarks, StartError> {
        let Some(text) = small_file::read(&self.path)? else {
            return Ok(Watermarks::new());
        };
        let mut lines = small_file::verified(&self.path, &text)?.lines();
        if lines.next() != Some(&self.first_line) {
            return Ok(Watermarks::new());
        }
        let watermarks: Option<Watermarks> = lines.map(parse_line).collect();
        watermarks.ok_or_else(|| small_file::damaged(&self.path, "a line is unreadable"))
    }

    pub fn write(&self, watermarks: &Watermarks) -> io::Result<()> {
        let lines = watermarks
            .iter()
            .map(|(peer, mark)| format!("{peer}: {} {} {}\n", mark.term, mark.entry_term, mark.index));
        let body = format!("{}\n{}", self.first_line, lines.collect::<String>());
        small_file::update(&self.path, &body)
    }
}

fn parse_line(line: &str) -> Option<(MemberId, Watermark)> {
    let (peer, numbers) = line.split_once(": ")?;
    let mut numbers = numbers.split(' ').map(|number| number.parse().ok());
    let watermark = Watermark {
        term: numbers.next()??,
        entry_term: numbers.next()??,
        index: numbers.next()??,
    };
    Some((MemberId(u64::from_str_radix(peer, 16).ok()?), watermark))
}
