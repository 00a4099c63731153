//! Prints responses in the format chosen by `--write-out`. The `simple` and `json` formats match etcdctl exactly. The
//! `fields` format is supported for key-value commands, and `table` wherever etcdctl supports it.
//!
//! Each response is rendered to a buffer and written once, so a closed pipe causes one error and no partial line.
//!
//! The submodules provide the encodings that commands build their output from: `json`, `table`, `go_format`,
//! `timestamp` and `progress`.

pub mod go_format;
pub mod json;
pub mod progress;
pub mod shell;
mod table;
pub mod timestamp;

use std::io::{self, Write};

use dipper_client::{
    Batch,
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse, WatchResponse,
        response_op::Response,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};
use prost::Message;

use self::go_format::{hex, quoted};
use crate::failure::{Exit, Failure, check_message_size};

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

    pub fn range(self, response: &RangeResponse) -> Result<(), Failure> {
        self.reply(response, |output| output.readable_range(response))
    }

    fn readable_range(self, response: &RangeResponse) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(&self.simple_kvs(&response.kvs)),
            Format::Json => print_line(&json::range(response)),
            Format::Fields => {
                let kvs: String = response.kvs.iter().map(|kv| fields_kv("", kv)).collect();
                let header = fields_header(response.header.as_ref());
                let tail = format!("\"More\" : {}\n\"Count\" : {}\n", response.more, response.count);
                print(format!("{header}{kvs}{tail}").as_bytes())
            }
            Format::Table | Format::Protobuf => Err(unsupported()),
        }
    }

    pub fn put(self, response: &PutResponse) -> Result<(), Failure> {
        self.reply(response, |output| output.readable_put(response))
    }

    fn readable_put(self, response: &PutResponse) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(&self.simple_put(response)),
            Format::Json => print_line(&json::put(response)),
            Format::Fields => {
                let prev = response
                    .prev_kv
                    .as_ref()
                    .map(|kv| fields_kv("Prev", kv))
                    .unwrap_or_default();
                print(format!("{}{prev}", fields_header(response.header.as_ref())).as_bytes())
            }
            Format::Table | Format::Protobuf => Err(unsupported()),
        }
    }

    pub fn delete(self, response: &DeleteRangeResponse) -> Result<(), Failure> {
        self.reply(response, |output| output.readable_delete(response))
    }

    fn readable_delete(self, response: &DeleteRangeResponse) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(&self.simple_delete(response)),
            Format::Json => print_line(&json::delete(response)),
            Format::Fields => {
                let prev: String = response.prev_kvs.iter().map(|kv| fields_kv("Prev", kv)).collect();
                print(format!("{}{prev}", fields_header(response.header.as_ref())).as_bytes())
            }
            Format::Table | Format::Protobuf => Err(unsupported()),
        }
    }

    pub fn txn(self, response: &TxnResponse) -> Result<(), Failure> {
        self.reply(response, |output| match output.format {
            Format::Simple => print(&output.simple_txn(response)),
            Format::Json => print_line(&json::txn(response)),
            _ => Err(unsupported()),
        })
    }

    pub fn batch(self, batch: &Batch) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(&self.simple_events(&batch.events)),
            Format::Json => print_line(&json::watch(&batch.header, &batch.events, 0, false)),
            Format::Protobuf => {
                let response = WatchResponse {
                    header: Some(batch.header),
                    events: batch.events.clone(),
                    ..WatchResponse::default()
                };
                print(&response.encode_to_vec())
            }
            Format::Fields | Format::Table => Err(unsupported()),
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
        match self.format {
            Format::Simple => print_line(simple),
            Format::Json => print_line(json),
            Format::Fields | Format::Table | Format::Protobuf => Err(unsupported()),
        }
    }

    /// Like [`Self::line`], but prints zero or more lines in the simple format.
    pub fn lines(self, simple: &[String], json: &str) -> Result<(), Failure> {
        match self.format {
            Format::Simple => print(
                simple
                    .iter()
                    .map(|line| format!("{line}\n"))
                    .collect::<String>()
                    .as_bytes(),
            ),
            _ => self.line("", json),
        }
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
            Format::Fields | Format::Protobuf => Err(unsupported()),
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

/// Returns `PUT` or `DELETE`.
pub fn type_name(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

fn unsupported() -> Failure {
    Failure::new(Exit::BadFeature, "unsupported output format")
}

fn fields_header(header: Option<&ResponseHeader>) -> String {
    let header = header.copied().unwrap_or_default();
    format!(
        "\"ClusterID\" : {}\n\"MemberID\" : {}\n\"Revision\" : {}\n\"RaftTerm\" : {}\n",
        header.cluster_id, header.member_id, header.revision, header.raft_term
    )
}

fn fields_kv(prefix: &str, kv: &KeyValue) -> String {
    format!(
        "\"{prefix}Key\" : {}\n\"{prefix}CreateRevision\" : {}\n\"{prefix}ModRevision\" : {}\n\
         \"{prefix}Version\" : {}\n\"{prefix}Value\" : {}\n\"{prefix}Lease\" : {}\n",
        quoted(&kv.key),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        quoted(&kv.value),
        kv.lease
    )
}

/// Prints the result of a request whose response has only a header. The simple format prints the confirmation `text`.
pub fn print_done(
    output: Output,
    text: &str,
    reply: &impl Message,
    header: Option<&ResponseHeader>,
) -> Result<(), Failure> {
    output.reply(reply, |output| output.line(text, &json::header_only(header)))
}

/// Prints a line with a single write.
pub fn print_line(line: &str) -> Result<(), Failure> {
    print(format!("{line}\n").as_bytes())
}

/// Prints a line on standard error. Unlike `eprintln!`, it does not panic if the terminal or pipe is gone.
pub fn print_note(line: &str) {
    writeln!(io::stderr(), "{line}").ok();
}

fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()?;
    Ok(())
}
