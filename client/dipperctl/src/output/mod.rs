//! Prints responses in the format chosen by `--write-out`, as etcdctl does.
//!
//! A response is rendered to a buffer and written once, or in large pieces, so a closed pipe causes one error.
//!
//! The submodules provide the encodings that commands build their output from: `json`, `fields`, `table`,
//! `go_format`, `terminal`, `timestamp` and `progress`.

mod fields;
pub mod go_format;
pub mod json;
pub mod progress;
pub mod shell;
mod table;
pub mod terminal;
pub mod timestamp;
pub mod value;

use std::io::{self, Write};

use dipper_client::{
    Batch,
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse, WatchResponse,
        response_op::Response,
    },
    mvccpb::{Event, KeyValue},
};
use prost::Message;

pub use self::fields::{Fields, type_name};
use self::go_format::hex;
use crate::failure::{Exit, Failure, check_message_size};

/// Minimum size of the writes of a large output.
const PRINTED_BYTES_MIN: usize = 64 << 10;

/// An output format, selected with `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Json,
    /// The protobuf encoding of the response.
    Protobuf,
    Fields,
    Table,
}

impl Format {
    pub const ALL: &[Self] = &[Self::Fields, Self::Json, Self::Protobuf, Self::Simple, Self::Table];
    /// The formats of most commands that print a single response.
    pub const EXCEPT_TABLE: &[Self] = &[Self::Fields, Self::Json, Self::Protobuf, Self::Simple];
    /// The formats of commands that print a row per endpoint or file.
    pub const EXCEPT_PROTOBUF: &[Self] = &[Self::Fields, Self::Json, Self::Simple, Self::Table];
    /// The formats of the responses that etcdctl cannot print as fields.
    pub const EXCEPT_FIELDS_AND_TABLE: &[Self] = &[Self::Json, Self::Protobuf, Self::Simple];
    pub const SIMPLE_AND_JSON: &[Self] = &[Self::Json, Self::Simple];

    /// Returns the value of `--write-out` that selects this format.
    pub fn name(self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Json => "json",
            Self::Protobuf => "protobuf",
            Self::Fields => "fields",
            Self::Table => "table",
        }
    }

    fn unsupported(self) -> Failure {
        let text = format!("{} not supported as output format", self.name());
        Failure::new(Exit::BadFeature, text)
    }
}

/// A printer for responses.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub format: Format,
    pub hex: bool,
    /// Whether to print values without their keys (`get --print-value-only`).
    pub value_only: bool,
    /// Maximum response size in bytes (`--max-recv-bytes`), or 0 for no limit.
    pub reply_bytes_max: usize,
}

impl Output {
    /// Prints `reply` if the output format is protobuf. For any other format, calls `otherwise` to print it. Fails if
    /// `reply` is larger than `--max-recv-bytes`.
    pub fn reply(
        self,
        reply: &impl Message,
        otherwise: impl FnOnce(Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        check_message_size("grpc: received message", reply, self.reply_bytes_max)?;
        match self.format {
            Format::Protobuf => print(&reply.encode_to_vec()),
            _ => otherwise(self),
        }
    }

    /// Fails unless the format is one of `formats`. A command calls this before its first request, so that it changes
    /// nothing that it cannot report.
    pub fn require(self, formats: &[Format]) -> Result<Self, Failure> {
        if formats.contains(&self.format) {
            Ok(self)
        } else {
            Err(self.format.unsupported())
        }
    }

    /// Prints the result of `build` if the output format is `fields`. For any other format, calls `otherwise`.
    pub fn fields(
        self,
        build: impl FnOnce(Fields) -> Fields,
        otherwise: impl FnOnce(Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Fields => print(build(Fields::new(self.hex)).end().as_bytes()),
            _ => otherwise(self),
        }
    }

    /// Prints `reply` in the protobuf or `fields` format. For any other format, calls `otherwise`.
    pub fn response(
        self,
        reply: &impl Message,
        fields: impl FnOnce(Fields) -> Fields,
        otherwise: impl FnOnce(Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.reply(reply, |output| output.fields(fields, otherwise))
    }

    pub fn range(self, response: &RangeResponse) -> Result<(), Failure> {
        let text = |output: Self| match output.format {
            Format::Simple => print_pieces(response.kvs.chunks(1).map(|kv| self.simple_kvs(kv))),
            Format::Json => print_pieces(json::range_pieces(response).chain(["\n".to_owned()])),
            other => Err(other.unsupported()),
        };
        self.response(response, |fields| fields.range(response), text)
    }

    pub fn put(self, response: &PutResponse) -> Result<(), Failure> {
        let text = |output: Self| output.text(|| self.simple_put(response), || json::put(response));
        self.response(response, |fields| fields.put(response), text)
    }

    pub fn delete(self, response: &DeleteRangeResponse) -> Result<(), Failure> {
        let text = |output: Self| output.text(|| self.simple_delete(response), || json::delete(response));
        self.response(response, |fields| fields.delete(response), text)
    }

    pub fn txn(self, response: &TxnResponse) -> Result<(), Failure> {
        let text = |output: Self| output.text(|| self.simple_txn(response), || json::txn(response));
        self.response(response, |fields| fields.txn(response), text)
    }

    pub fn batch(self, Batch { header, events, .. }: &Batch) -> Result<(), Failure> {
        if self.format == Format::Protobuf {
            let response = WatchResponse {
                header: Some(*header),
                events: events.clone(),
                ..WatchResponse::default()
            };
            return print(&response.encode_to_vec());
        }
        self.fields(
            |fields| fields.header(Some(header)).each(events, Fields::event),
            |output| output.text(|| self.simple_events(events), || json::watch(header, events, 0, false)),
        )
    }

    /// Prints the result of `simple` or of `json`. Fails for any other format.
    fn text(self, simple: impl FnOnce() -> Vec<u8>, json: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(&simple()),
            Format::Json => print_line(&json()),
            other => Err(other.unsupported()),
        }
    }

    /// Prints the final response of a watch whose start revision has been compacted.
    pub fn compacted(self, header: &ResponseHeader, compact_revision: i64) -> Result<(), Failure> {
        match self.format {
            Format::Json => print_line(&json::watch(header, &[], compact_revision, true)),
            _ => Ok(()),
        }
    }

    /// Prints one line: `simple` in the simple format, or `json` in the JSON format. Fails for any other format.
    pub fn line(self, simple: &str, json: &str) -> Result<(), Failure> {
        self.lines(&[simple.to_owned()], json)
    }

    /// Like [`Self::line`], but prints zero or more lines in the simple format.
    pub fn lines(self, simple: &[String], json: &str) -> Result<(), Failure> {
        let lines = || simple.iter().flat_map(|line| line.bytes().chain(*b"\n")).collect();
        self.text(lines, || json.to_owned())
    }

    /// Prints tabular data: comma-separated `rows` in the simple format, a table in the table format, or `json` in the
    /// JSON format.
    pub fn rows(self, headers: &[&str], rows: &[Vec<String>], json: &str) -> Result<(), Failure> {
        match self.format {
            Format::Simple => {
                let lines: String = rows.iter().map(|row| row.join(", ") + "\n").collect();
                print(lines.as_bytes())
            }
            Format::Json => print_line(json),
            Format::Table => print(table::draw(headers, rows).as_bytes()),
            Format::Fields | Format::Protobuf => Err(self.format.unsupported()),
        }
    }

    fn simple_kvs(self, kvs: &[KeyValue]) -> Vec<u8> {
        let mut out = Vec::new();
        for kv in kvs {
            if !self.value_only {
                self.push_line(&mut out, &kv.key);
            }
            self.push_line(&mut out, &kv.value);
        }
        out
    }

    fn push_line(self, out: &mut Vec<u8>, bytes: &[u8]) {
        if self.hex {
            out.extend_from_slice(hex(bytes).as_bytes());
        } else {
            out.extend_from_slice(bytes);
        }
        out.push(b'\n');
    }

    fn simple_put(self, response: &PutResponse) -> Vec<u8> {
        [b"OK\n".to_vec(), self.simple_kvs(response.prev_kv.as_slice())].concat()
    }

    fn simple_delete(self, response: &DeleteRangeResponse) -> Vec<u8> {
        [
            format!("{}\n", response.deleted).into_bytes(),
            self.simple_kvs(&response.prev_kvs),
        ]
        .concat()
    }

    fn simple_txn(self, response: &TxnResponse) -> Vec<u8> {
        let mut out = if response.succeeded {
            b"SUCCESS\n".to_vec()
        } else {
            b"FAILURE\n".to_vec()
        };
        for op in &response.responses {
            out.push(b'\n');
            out.extend(match &op.response {
                Some(Response::ResponseRange(range)) => self.simple_kvs(&range.kvs),
                Some(Response::ResponsePut(put)) => self.simple_put(put),
                Some(Response::ResponseDeleteRange(delete)) => self.simple_delete(delete),
                Some(Response::ResponseTxn(nested)) => self.simple_txn(nested),
                None => Vec::new(),
            });
        }
        out
    }

    fn simple_events(self, events: &[Event]) -> Vec<u8> {
        let mut out = Vec::new();
        for event in events {
            out.extend_from_slice(type_name(event).as_bytes());
            out.push(b'\n');
            out.extend(self.simple_kvs(event.prev_kv.as_slice()));
            out.extend(self.simple_kvs(event.kv.as_slice()));
        }
        out
    }
}

/// Prints the result of a request whose response has only a header. The simple format prints the confirmation `text`.
pub fn print_done(
    output: Output,
    text: &str,
    reply: &impl Message,
    header: Option<&ResponseHeader>,
) -> Result<(), Failure> {
    output.response(
        reply,
        |fields| fields.header(header),
        |output| output.line(text, &json::header_only(header)),
    )
}

/// Prints a line with a single write.
pub fn print_line(line: &str) -> Result<(), Failure> {
    print(format!("{line}\n").as_bytes())
}

/// Prints a line on standard error. Unlike `eprintln!`, it does not panic if the terminal or pipe is gone.
pub fn print_note(line: &str) {
    // Standard error is unbuffered, so `writeln!` would make one system call per fragment.
    io::stderr().write_all(format!("{line}\n").as_bytes()).ok();
}

/// Writes to standard output. If the reader has closed the pipe, as `head` does, the failure has no message.
pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(Exit::Io, ""),
        _ => error.into(),
    })
}

/// Prints an output that may be too large to hold in memory a second time.
fn print_pieces(pieces: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<(), Failure> {
    let mut buffer = Vec::new();
    for piece in pieces {
        buffer.extend_from_slice(piece.as_ref());
        if buffer.len() >= PRINTED_BYTES_MIN {
            print(&buffer)?;
            buffer.clear();
        }
    }
    print(&buffer)
}

/// Returns `count` with `noun`, as in `1 key` or `2 keys`.
pub fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
