//! `audit verify`: checks the hash chain of one member's audit log, across its rotated files. `host::audit` has the rules.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use flate2::bufread::MultiGzDecoder;
use host::audit::{Head, Verifier};
use indicatif::ProgressBar;

use crate::{
    failure::{Exit, Failure},
    output::{print_line, progress::bar, terminal::escape},
};

/// Maximum length of a line. That of a transaction within the default request size is below 16 MiB.
const LINE_BYTES_MAX: u64 = 256 << 20;
/// Number of faults, and of remarks, that are printed. A file of another kind has a fault on every line.
const PRINTED_MAX: u64 = 20;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Check that no line of an audit log was edited, removed or inserted
    Verify(Verify),
}

#[derive(Debug, Args)]
pub struct Verify {
    /// The files of one member in any order, plain or gzipped; - is standard input
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// A file with the member's heads as another host has collected them, one SEQ:HASH per line
    #[arg(long, value_name = "FILE")]
    heads: Option<PathBuf>,
}

impl Audit {
    pub fn run(self) -> Result<(), Failure> {
        let Self::Verify(Verify { files, heads }) = self;
        let heads = heads.as_deref().map(read_heads).transpose()?.unwrap_or_default();
        let bytes = files
            .iter()
            .filter_map(|path| path.metadata().ok())
            .map(|file| file.len());
        let progress = bar(bytes.sum(), "verifying");
        let mut check = Check {
            verifier: Verifier::new(heads.clone()),
            faults: 0,
            remarks: 0,
        };
        let read =
            sorted(&files, &progress).and_then(|mut inputs| inputs.try_for_each(|input| check.read(input?, &progress)));
        progress.finish_and_clear();
        read?;
        check.conclude(&heads)
    }
}

/// A file, and its next line.
struct Input<'a> {
    path: &'a Path,
    reader: Box<dyn BufRead>,
    line: Vec<u8>,
    /// The line's number in the file.
    number: u64,
}

impl<'a> Input<'a> {
    fn open(path: &'a Path, progress: &ProgressBar) -> Result<Self, Failure> {
        let failed = |error| unreadable(path, &error);
        let source: Box<dyn Read> = match path.to_str() {
            Some("-") => Box::new(io::stdin()),
            _ => Box::new(File::open(path).map_err(failed)?),
        };
        let mut reader: Box<dyn BufRead> = Box::new(BufReader::new(progress.wrap_read(source)));
        let first = reader.fill_buf().map_err(failed)?;
        if first.starts_with(&[0xff, 0xfe]) || first.starts_with(&[0xfe, 0xff]) {
            return Err(failed(io::Error::other(
                "it was converted to UTF-16. Use a copy in UTF-8",
            )));
        }
        if first.starts_with(&GZIP_MAGIC) {
            reader = Box::new(BufReader::new(MultiGzDecoder::new(reader)));
        }
        let mut input = Self {
            path,
            reader,
            line: Vec::new(),
            number: 0,
        };
        input.advance()?;
        Ok(input)
    }

    /// Reads the next line, which is empty at the end of the file.
    fn advance(&mut self) -> Result<(), Failure> {
        self.line.clear();
        self.number += 1;
        let read = (&mut self.reader)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut self.line);
        read.map(drop).map_err(|error| unreadable(self.path, &error))
    }
}

/// Returns the files in the order of their first lines. A regular file is opened again when its turn comes, because
/// there can be more of them than a process may have open.
fn sorted<'a>(
    paths: &'a [PathBuf],
    progress: &'a ProgressBar,
) -> Result<impl Iterator<Item = Result<Input<'a>, Failure>>, Failure> {
    let mut inputs = Vec::new();
    for path in paths {
        let input = Input::open(path, &ProgressBar::hidden())?;
        inputs.push((Verifier::seq_of(&input.line), path, (!path.is_file()).then_some(input)));
    }
    inputs.sort_by_key(|(seq, ..)| *seq);
    let open = |(_, path, input): (_, &'a PathBuf, Option<_>)| input.map_or_else(|| Input::open(path, progress), Ok);
    Ok(inputs.into_iter().map(open))
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Io, format!("cannot read {}: {error}", name(path)))
}

fn name(path: &Path) -> String {
    escape(&path.to_string_lossy())
}

struct Check {
    verifier: Verifier,
    faults: u64,
    remarks: u64,
}

impl Check {
    fn read(&mut self, mut input: Input<'_>, progress: &ProgressBar) -> Result<(), Failure> {
        while !input.line.is_empty() {
            let finding = match self.verifier.push(&input.line) {
                Ok(None) => None,
                Ok(Some(remark)) => Some((&mut self.remarks, format!("note: {remark}"))),
                Err(fault) => Some((&mut self.faults, fault.to_string())),
            };
            if let Some((count, text)) = finding {
                progress.suspend(|| report(count, &format!("{}:{}: {text}", name(input.path), input.number)))?;
            }
            input.advance()?;
        }
        Ok(())
    }

    /// Prints the result.
    fn conclude(mut self, collected: &BTreeSet<Head>) -> Result<(), Failure> {
        let heads = collected.len();
        let Some((first, last)) = self.verifier.range() else {
            return Err(Failure::new(Exit::Error, "found no line of an audit log"));
        };
        let (older, unmatched): (Vec<Head>, Vec<Head>) =
            self.verifier.unmatched().iter().partition(|head| head.seq < first);
        for head in unmatched {
            let cause = if head.seq > last.seq {
                format!("the files end at seq {}, so later lines are missing", last.seq)
            } else {
                "lines were rewritten, or are of another member".to_owned()
            };
            report(
                &mut self.faults,
                &format!("no line has the collected head {head}: {cause}"),
            )?;
        }
        if heads > 0 && older.len() == heads {
            let text = format!("the files start at seq {first}, after all collected heads. Add the older files");
            report(&mut self.faults, &text)?;
        }
        if self.faults > 0 {
            let problems = if self.faults == 1 { "problem" } else { "problems" };
            let text = format!("the audit log is not intact: {} {problems}", self.faults);
            return Err(Failure::new(Exit::Error, text));
        }
        print_line(&format!("Seq {first} to {} are intact. Head: {last}", last.seq))?;
        if let Some(Head { seq, .. }) = collected.last().filter(|_| !collected.contains(&last)) {
            print_line(&format!("No collected head covers the lines after seq {seq} yet."))?;
        }
        print_line(&match (heads, older.len()) {
            (0, _) => "Without --heads, a log that was shortened or rewritten to its end passes too.".to_owned(),
            (_, 0) => format!("Collected heads that match: all {heads}."),
            (_, older) => format!(
                "Collected heads that match: {}. Older than these files: {older}.",
                heads - older
            ),
        })
    }
}

/// Counts a fault or a remark, and prints it unless there have been many.
fn report(count: &mut u64, text: &str) -> Result<(), Failure> {
    *count += 1;
    if *count > PRINTED_MAX { Ok(()) } else { print_line(text) }
}

fn read_heads(path: &Path) -> Result<BTreeSet<Head>, Failure> {
    let (mut input, mut heads) = (Input::open(path, &ProgressBar::hidden())?, BTreeSet::new());
    let invalid = |why: &str| Failure::input(format!("cannot use --heads {}: {why}", name(path)));
    while !input.line.is_empty() {
        let line = String::from_utf8_lossy(&input.line);
        match line.trim_start_matches('\u{feff}').trim() {
            "" => {}
            "null" => {
                return Err(invalid(
                    "it has a line `null`, so the member ran without --audit-log at that time",
                ));
            }
            text => heads.extend([text
                .parse::<Head>()
                .map_err(|why| invalid(&format!("line {}: {why}", input.number)))?]),
        }
        input.advance()?;
    }
    if heads.is_empty() {
        return Err(invalid("it is empty"));
    }
    Ok(heads)
}
