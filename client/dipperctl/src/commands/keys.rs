//! `put`, `get`, `del` and `compaction`. Building a request is separate from sending it, because `txn` parses the same
//! arguments from its input lines.

mod notes;

use std::{
    ffi::OsString,
    io::{Read, stdin},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use dipper_client::{
    Client,
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};

use crate::{
    args::{
        global::Global,
        key_range::{KeyRange, into_bytes},
        parse::parse_i64,
        program,
    },
    failure::{Exit, Failure},
    output::{
        Format,
        go_format::quoted,
        print, print_line, print_note,
        terminal::{escape, escape_json},
        timestamp,
        value::{Form, readable},
    },
    support::{
        archive::Location,
        moved,
        past::{
            Moment, {self},
        },
    },
};

/// Delay before a range is deleted without the `--range` flag, so that the user can still cancel.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Put {
    /// Key and value; the value is read from standard input if omitted
    args: Vec<OsString>,
    /// Lease ID (in hexadecimal) to attach to the key
    #[arg(long, default_value = "0")]
    lease: String,
    /// Return the previous key-value pair
    #[arg(long)]
    prev_kv: bool,
    /// Update the key using its current value
    #[arg(long)]
    ignore_value: bool,
    /// Update the key using its current lease
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        let request = self.request()?;
        global.check_request(&request)?;
        let client = global.client()?;
        let mut put = client.put(request.key, request.value).lease(request.lease);
        if request.prev_kv {
            put = put.prev_kv();
        }
        if request.ignore_value {
            put = put.ignore_value();
        }
        if request.ignore_lease {
            put = put.ignore_lease();
        }
        output.put(&put.send().await?)
    }

    /// Builds the request, reading the value from standard input if it was omitted.
    pub fn request(self) -> Result<PutRequest, Failure> {
        let usage = "put command needs 1 argument and input from stdin or 2 arguments";
        let mut args = self.args.into_iter().map(into_bytes);
        let key = args.next().ok_or_else(|| Failure::arguments(usage))?;
        let value = match (args.next(), self.ignore_value) {
            (Some(_), true) => {
                return Err(Failure::arguments(
                    "put command needs only 1 argument when 'ignore-value' is set",
                ));
            }
            (None, true) => Bytes::new(),
            (Some(value), false) => value,
            (None, false) => read_stdin()?.ok_or_else(|| Failure::arguments(usage))?,
        };
        let lease = parse_i64(&self.lease, 16)
            .map_err(|error| Failure::arguments(format!("bad lease ID ({error}), expecting ID in Hex")))?;
        let Self {
            prev_kv,
            ignore_value,
            ignore_lease,
            ..
        } = self;
        Ok(PutRequest {
            key,
            value,
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        })
    }
}

fn read_stdin() -> Result<Option<Bytes>, Failure> {
    let mut value = Vec::new();
    stdin().read_to_end(&mut value)?;
    Ok((!value.is_empty()).then(|| value.into()))
}

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These mirror etcdctl's flags.
pub struct Get {
    /// Key and optional range end (exclusive)
    args: Vec<OsString>,
    /// Linearizable(l) or Serializable(s)
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Order of results; ASCEND or DESCEND (ASCEND by default)
    #[arg(long, default_value = "")]
    order: String,
    /// Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION
    #[arg(long, default_value = "")]
    sort_by: String,
    /// Maximum number of results
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Get keys with matching prefix
    #[arg(long)]
    prefix: bool,
    /// Get keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    from_key: bool,
    /// Read at this revision (0: latest)
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Get the keys as they were at a time, such as "10m ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is given)
    #[arg(long, conflicts_with = "rev", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    location: Location,
    /// Get only the keys
    #[arg(long)]
    keys_only: bool,
    /// Get only the count
    #[arg(long)]
    count_only: bool,
    /// Only write values when using the "simple" output format
    #[arg(long)]
    print_value_only: bool,
    /// Show Kubernetes objects as YAML and indent JSON, instead of writing the stored bytes
    #[arg(long, conflicts_with_all = ["keys_only", "count_only"])]
    decode: bool,
    /// Minimum create revision
    #[arg(long, default_value_t = 0)]
    min_create_rev: i64,
    /// Maximum create revision
    #[arg(long, default_value_t = 0)]
    max_create_rev: i64,
    /// Minimum modification revision
    #[arg(long, default_value_t = 0)]
    min_mod_rev: i64,
    /// Maximum modification revision
    #[arg(long, default_value_t = 0)]
    max_mod_rev: i64,
    /// Use the `RangeStream` RPC
    #[arg(long)]
    stream: bool,
}

impl Get {
    pub async fn run(mut self, global: &Global) -> Result<(), Failure> {
        let mut output = global.output()?;
        output.value_only = self.print_value_only;
        let (count_only, is_stream) = (self.count_only, self.stream);
        let is_decoded = std::mem::take(&mut self.decode);
        if is_decoded && (output.format != Format::Simple || output.hex) {
            return Err(Failure::arguments(
                "--decode is only for `--write-out=simple`, without --hex",
            ));
        }
        let mut notes = ignored_arguments(&self);
        let at = self.at.take().map(|at| timestamp::parse(&at)).transpose();
        let at = at.map_err(Failure::arguments)?;
        let location = std::mem::take(&mut self.location);
        let moment = match (at, self.rev) {
            (Some(at), _) => Some(Moment::Time(at)),
            (None, _) if location.from.is_none() => None,
            (None, 1..) => Some(Moment::Revision(self.rev)),
            (None, _) => return Err(Failure::arguments("--from reads an archive, and needs --at or --rev")),
        };
        let mut request = self.request()?;
        if count_only && output.format != Format::Fields {
            return Err(Failure::arguments("--count-only is only for `--write-out=fields`"));
        }
        if output.value_only && output.format != Format::Simple {
            return Err(Failure::arguments("print-value-only is only for `--write-out=simple`"));
        }
        output.require(Format::EXCEPT_TABLE)?;
        let client = global.client()?;
        let range = proto::KeyRange::new(request.key.clone(), request.range_end.clone());
        let mut restored = None;
        if let Some(moment) = moment {
            let (key, _) = moved::youngest_key(&client, &range).await;
            let past = past::find(&client, &key, moment, &location, None, true).await?;
            (request.revision, restored) = (past.revision, past.restored);
        }
        let response = if let Some(restored) = &restored {
            let response = restored.view().range(&request);
            response.map_err(|error| Failure::new(Exit::Error, error.text()))?
        } else if is_stream {
            // Do not apply `--max-recv-bytes` to the merged response. The limit is meant for a single message, and this
            // response combines all messages of the stream.
            output.reply_bytes_max = 0;
            get_with(&client, request.clone()).send_streamed().await?
        } else {
            get_with(&client, request.clone()).send().await?
        };
        if is_decoded {
            let print_one = |kv| print(decoded(kv, output.value_only).as_bytes());
            output.reply(&response, |_| response.kvs.iter().try_for_each(print_one))?;
        } else {
            output.range(&response)?;
        }
        // The other formats include the count, and whether there are more keys.
        if output.format == Format::Simple {
            notes.extend(notes::missing_keys(&request, &response));
        }
        for note in &notes {
            program::print_remark(note);
        }
        match restored {
            Some(restored) => moved::print_left_out_of_backup(&restored.view().moved().table().moves, &range),
            None => drop(moved::print_left_out(&client, &[range]).await),
        }
        Ok(())
    }

    pub fn request(self) -> Result<RangeRequest, Failure> {
        let own_flags = [
            ("--at", self.at.is_some()),
            ("--from", self.location.from.is_some()),
            ("--decode", self.decode),
        ];
        if let Some((flag, _)) = own_flags.iter().find(|(_, is_set)| *is_set) {
            let text = format!("{flag} is not supported in a transaction; use it with `dipperctl get`");
            return Err(Failure::arguments(text));
        }
        if self.keys_only && self.count_only {
            return Err(Failure::arguments(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let usage = "get command needs one argument as key and an optional argument as range_end";
        let range = KeyRange {
            args: self.args,
            prefix: self.prefix,
            from_key: self.from_key,
        };
        let (key, range_end) = range.into_bounds(usage)?;
        let serializable = match self.consistency.as_str() {
            "s" => true,
            "l" => false,
            other => {
                return Err(Failure::new(
                    Exit::BadFeature,
                    format!("unknown consistency flag {other:?}"),
                ));
            }
        };
        let (sort_order, sort_target) = sorting(&self.order, &self.sort_by)?;
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order,
            sort_target,
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
        })
    }
}

/// Formats a key and its value for `--decode`, escaped for a terminal.
fn decoded(kv: &KeyValue, value_only: bool) -> String {
    let size = kv.value.len();
    let mut lines = match readable(&kv.value) {
        Ok(_) if size == 0 => vec![String::new()],
        Ok(json) if json.form == Form::Json => json.lines.iter().map(|line| escape_json(&line.text)).collect(),
        Ok(readable) => readable.lines.into_iter().map(|line| line.text).collect(),
        Err(Some(reason)) => vec![format!("# {size} bytes, not decoded: {reason}")],
        Err(None) => vec![format!(
            "# {size} bytes, not decoded: the value is binary; read it without --decode"
        )],
    };
    if !value_only {
        lines.insert(
            0,
            str::from_utf8(&kv.key).map_or_else(|_| quoted(&kv.key), str::to_owned),
        );
    }
    lines.iter().map(|line| escape(line) + "\n").collect()
}

fn sorting(order: &str, target: &str) -> Result<(i32, i32), Failure> {
    let unknown = |what: &str, value: &str| Failure::new(Exit::BadFeature, format!("bad sort {what} {value}"));
    let sort_target = match target.to_uppercase().as_str() {
        "CREATE" => SortTarget::Create,
        "KEY" | "" => SortTarget::Key,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(unknown("target", target)),
    };
    let sort_order = match order.to_uppercase().as_str() {
        // Ascending key order is the default. Requesting it explicitly would make the server sort needlessly.
        "ASCEND" if sort_target == SortTarget::Key => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        "" => SortOrder::None,
        _ => return Err(unknown("order", order)),
    };
    Ok((sort_order.into(), sort_target.into()))
}

/// Converts `request` to the client's `Get` builder.
fn get_with(client: &Client, request: RangeRequest) -> dipper_client::Get<'_> {
    let (order, target) = (request.sort_order(), request.sort_target());
    let mut get = client
        .get(request.key)
        .range_end(request.range_end)
        .limit(request.limit)
        .revision(request.revision)
        .sort(target, order)
        .mod_revisions(request.min_mod_revision, request.max_mod_revision)
        .create_revisions(request.min_create_revision, request.max_create_revision);
    if request.serializable {
        get = get.serializable();
    }
    if request.keys_only {
        get = get.keys_only();
    }
    if request.count_only {
        get = get.count_only();
    }
    get
}

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These mirror etcdctl's flags.
pub struct Del {
    /// Key and optional range end (exclusive)
    args: Vec<OsString>,
    /// Delete keys with matching prefix
    #[arg(long)]
    prefix: bool,
    /// Return deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
    /// Delete keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    from_key: bool,
    /// Delete a range of keys without a delay
    #[arg(long)]
    range: bool,
}

impl Del {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        let warn = self.args.len() == 2 && !self.range && !self.prefix && !self.from_key;
        let request = self.request()?;
        let client = global.client()?;
        if warn {
            print_note(&format!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 \
                 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                quoted(&request.key),
                quoted(&request.range_end)
            ));
            tokio::time::sleep(RANGE_DELETE_DELAY).await;
        }
        let range = proto::KeyRange::new(request.key.clone(), request.range_end.clone());
        let mut delete = client.delete(request.key).range_end(request.range_end);
        if request.prev_kv {
            delete = delete.prev_kv();
        }
        output.delete(&delete.send().await?)?;
        moved::print_left_out(&client, &[range]).await;
        Ok(())
    }

    pub fn request(self) -> Result<DeleteRangeRequest, Failure> {
        let usage = "del command needs one argument as key and an optional argument as range_end";
        if self.args.len() > 2 {
            return Err(Failure::arguments(usage));
        }
        let range = KeyRange {
            args: self.args,
            prefix: self.prefix,
            from_key: self.from_key,
        };
        let (key, range_end) = range.into_bounds(usage)?;
        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        })
    }
}

#[derive(Debug, Args)]
pub struct Compaction {
    /// Revision to compact to
    args: Vec<String>,
    /// Wait until etcd has physically removed old revisions; Dipper reclaims their space in the background
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let [revision] = self.args.as_slice() else {
            return Err(Failure::arguments("compaction command needs 1 argument"));
        };
        let revision = parse_i64(revision, 10).map_err(|error| Failure::new(Exit::Error, error))?;
        global
            .client()?
            .compact_with(CompactionRequest {
                revision,
                physical: self.physical,
            })
            .await?;
        // etcdctl prints this line regardless of the output format.
        print_line(&format!("compacted revision {revision}"))
    }
}

/// Returns a warning for each argument that is accepted, as in etcdctl, but does not do what it seems to.
fn ignored_arguments(get: &Get) -> Vec<String> {
    let filters = [get.min_create_rev, get.max_create_rev, get.min_mod_rev, get.max_mod_rev];
    let warnings = [
        (
            get.args.len() > 2,
            "get takes a key and a range end, and ignores further arguments",
        ),
        (get.rev < 0, "a negative --rev reads the latest revision"),
        (get.limit < 0, "a negative --limit has no effect"),
        (
            get.keys_only && get.print_value_only,
            "--keys-only with --print-value-only prints only empty lines",
        ),
        (
            get.count_only && (get.limit > 0 || filters != [0; 4]),
            "the count ignores --limit and the revision filters",
        ),
        (
            get.location.from.is_none() && !get.location.identity.is_empty(),
            "--identity has no effect without --from",
        ),
    ];
    let found = warnings.iter().filter(|(applies, _)| *applies);
    found.map(|(_, text)| format!("Warning: {text}")).collect()
}
