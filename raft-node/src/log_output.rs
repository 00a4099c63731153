//! Log lines: JSON with zap's keys (`level`, `ts`, `caller`, `msg`, then the fields), one line each.
//!
//! ```text
//! {"level":"info","ts":"2026-01-31T12:00:00.123Z","caller":"node.rs:41","msg":"ready to serve client requests"}
//! ```
//! With `--log-format=console`, the same values are separated by tabs and followed by the fields as JSON.
//!
//! The calling thread formats a line and a dedicated thread writes it, so that a blocked stderr (a full pipe, a stopped
//! terminal) never delays Raft. The queue is bounded. Lines that do not fit are dropped, and their count is logged
//! before the next line that is written.

mod file;
mod raft_text;
mod time;

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
        mpsc::{self, Receiver, SyncSender, TrySendError},
    },
    thread,
    time::{Duration, SystemTime},
};

use host::{StartError, audit::SharedOutput, data_dir::pinned::with_configured_paths};
use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

use self::file::LogFile;
pub use self::time::rfc3339;
use crate::{
    config::{LogConfig, LogFormat, LogOutput},
    limits::LOG_LINES_QUEUED_MAX,
};

/// A handle for changing the log level, counting dropped lines, and flushing the log before exit.
#[derive(Clone)]
pub struct LogLines {
    to_writer: SyncSender<ToWriter>,
    dropped: Arc<AtomicU64>,
    level: Arc<AtomicU8>,
    format: LogFormat,
}

enum ToWriter {
    Line(String),
    Flush(SyncSender<()>),
}

/// Starts the writer thread and returns the root logger.
pub fn start_log(to: &LogConfig) -> Result<(Logger, LogLines), StartError> {
    let mut outputs: Vec<Box<dyn Write + Send>> = Vec::new();
    for output in &to.outputs {
        outputs.push(match output {
            LogOutput::Stderr => Box::new(SharedOutput(io::stderr())),
            LogOutput::Stdout => Box::new(SharedOutput(io::stdout())),
            LogOutput::File(path) => {
                let file = LogFile::open(path, to.rotation.clone());
                Box::new(file.map_err(|error| StartError::unusable(path, "opening it for logging", &error))?)
            }
        });
    }
    start_log_to(All(outputs), to.level, to.format)
}

/// Writes each line to all outputs. An error in one output does not affect the other outputs.
struct All(Vec<Box<dyn Write + Send>>);

impl Write for All {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for output in &mut self.0 {
            let _ = output.write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.iter_mut().try_for_each(Write::flush)
    }
}

/// Like `start_log`, but logs to `writer`.
pub fn start_log_to(
    writer: impl Write + Send + 'static,
    level: Level,
    format: LogFormat,
) -> Result<(Logger, LogLines), StartError> {
    let (to_writer, lines) = mpsc::sync_channel(LOG_LINES_QUEUED_MAX);
    let dropped = Arc::new(AtomicU64::new(0));
    let reported = dropped.clone();
    // The thread exits when the last logger is dropped and the channel closes.
    thread::Builder::new()
        .name("log-output".to_owned())
        .spawn(move || write_lines(writer, &lines, &reported, format))
        .map_err(|error| StartError::unusable("log-output".as_ref(), "starting its thread", &error))?;
    let lines = LogLines {
        to_writer,
        dropped,
        level: Arc::new(AtomicU8::new(level_number(level))),
        format,
    };
    Ok((Logger::root(lines.clone(), slog::o!()), lines))
}

impl LogLines {
    /// Returns the number of lines dropped because the output was too slow.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Sets the level of all loggers.
    pub fn set_level(&self, level: Level) {
        self.level.store(level_number(level), Ordering::Relaxed);
    }

    /// Waits up to `wait_max` until all lines logged so far are written. Returns false if they were not written in
    /// time. Call it before the process exits.
    pub fn flush(&self, wait_max: Duration) -> bool {
        let (done, written) = mpsc::sync_channel(1);
        // A full queue means that the output is stuck, so do not wait.
        self.to_writer.try_send(ToWriter::Flush(done)).is_ok() && written.recv_timeout(wait_max).is_ok()
    }
}

impl Drain for LogLines {
    type Ok = ();
    type Err = Never;

    fn is_enabled(&self, level: Level) -> bool {
        level_number(level) <= self.level.load(Ordering::Relaxed)
    }

    fn log(&self, record: &Record, values: &OwnedKVList) -> Result<(), Never> {
        if !self.is_enabled(record.level()) {
            return Ok(());
        }
        let line = format_line(self.format, SystemTime::now(), record, values);
        if let Err(TrySendError::Full(_)) = self.to_writer.try_send(ToWriter::Line(line)) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

// slog numbers its levels from Critical (1) to Trace (6).
fn level_number(level: Level) -> u8 {
    level.as_usize() as u8
}

fn write_lines(mut writer: impl Write, lines: &Receiver<ToWriter>, dropped: &AtomicU64, format: LogFormat) {
    let mut dropped_reported = 0;
    for message in lines {
        // Ignore write errors such as a closed pipe. A logging failure must not stop the member.
        match message {
            ToWriter::Line(line) => {
                let dropped_now = dropped.load(Ordering::Relaxed);
                if dropped_now > dropped_reported {
                    let _ = writer.write_all(dropped_line(format, dropped_now).as_bytes());
                    dropped_reported = dropped_now;
                }
                let _ = writer.write_all(line.as_bytes());
            }
            ToWriter::Flush(done) => {
                let _ = writer.flush();
                let _ = done.try_send(());
            }
        }
    }
}

fn dropped_line(format: LogFormat, dropped: u64) -> String {
    let mut line = Line::start(
        format,
        "warn",
        SystemTime::now(),
        "log_output.rs",
        "log lines were dropped: the output is slow",
    );
    line.raw("dropped-total", &dropped.to_string());
    line.end()
}

fn format_line(format: LogFormat, now: SystemTime, record: &Record, values: &OwnedKVList) -> String {
    let file = record.file().rsplit(['/', '\\']).next().unwrap_or_default();
    let caller = format!("{file}:{}", record.line());
    let is_from_raft = record.module().starts_with("raft::");
    let mut message = record.msg().to_string();
    if is_from_raft {
        message = raft_text::readable(&message);
    }
    let mut line = Line::start(format, level_name(record.level()), now, &caller, &message);
    line.is_from_raft = is_from_raft;
    // Values that fail to format are omitted, so that the line is still logged.
    let _ = values.serialize(record, &mut line);
    let _ = record.kv().serialize(record, &mut line);
    line.end()
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::Critical => "fatal",
        Level::Error => "error",
        Level::Warning => "warn",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    }
}

struct Line {
    text: String,
    /// Text before the first field.
    opening: &'static str,
    has_fields: bool,
    is_from_raft: bool,
}

impl Line {
    fn start(format: LogFormat, level: &str, now: SystemTime, caller: &str, msg: &str) -> Self {
        let mut line = Self {
            text: String::with_capacity(160),
            opening: "{",
            has_fields: false,
            is_from_raft: false,
        };
        let time = rfc3339(now);
        match format {
            LogFormat::Json => {
                line.text("level", level);
                line.text("ts", &time);
                line.text("caller", caller);
                line.text("msg", msg);
            }
            LogFormat::Console => {
                let msg = msg.replace('\n', "\\n");
                line.text = [&time, level, caller, &msg].join("\t");
                line.opening = "\t{";
            }
        }
        line
    }

    fn text(&mut self, key: &str, value: &str) {
        self.raw(key, &quoted(&with_configured_paths(value)));
    }

    fn raw(&mut self, key: &str, json: &str) {
        self.text.push_str(if self.has_fields { "," } else { self.opening });
        self.has_fields = true;
        self.text.push_str(&quoted(key));
        self.text.push(':');
        self.text.push_str(json);
    }

    fn end(mut self) -> String {
        self.text.push_str(if self.has_fields { "}\n" } else { "\n" });
        self.text
    }
}

fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string is always JSON")
}

// Numbers and booleans keep their JSON types. Everything else becomes a string.
macro_rules! emit_plain {
    ($($emit:ident $type:ty),*) => {
        $(fn $emit(&mut self, key: Key, value: $type) -> slog::Result {
            self.raw(key.as_ref(), &value.to_string());
            Ok(())
        })*
    };
}

impl Serializer for Line {
    emit_plain!(
        emit_bool bool, emit_u8 u8, emit_i8 i8, emit_u16 u16, emit_i16 i16, emit_u32 u32, emit_i32 i32,
        emit_i64 i64, emit_usize usize, emit_isize isize
    );

    fn emit_u64(&mut self, key: Key, value: u64) -> slog::Result {
        if self.is_from_raft && raft_text::MEMBER_FIELDS.contains(&key) {
            self.text(key.as_ref(), &format!("{value:x}"));
        } else {
            self.raw(key.as_ref(), &value.to_string());
        }
        Ok(())
    }

    fn emit_str(&mut self, key: Key, value: &str) -> slog::Result {
        self.text(key.as_ref(), value);
        Ok(())
    }

    fn emit_none(&mut self, key: Key) -> slog::Result {
        self.raw(key.as_ref(), "null");
        Ok(())
    }

    fn emit_unit(&mut self, key: Key) -> slog::Result {
        self.emit_none(key)
    }

    fn emit_arguments(&mut self, key: Key, value: &std::fmt::Arguments) -> slog::Result {
        let mut text = value.to_string();
        if self.is_from_raft {
            text = raft_text::readable(&text);
        }
        self.text(key.as_ref(), &text);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Captured {
        fn lines(&self) -> Vec<serde_json::Value> {
            let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
        }
    }

    #[test]
    fn json_line_has_zap_keys_and_fields() {
        let captured = Captured::default();
        let (logger, lines) = start_log_to(captured.clone(), Level::Info, LogFormat::Json).unwrap();
        let child = logger.new(slog::o!("member" => "8e9e05c52164694d"));
        slog::warn!(child, "slow \"{}\"\n", "request"; "took-ms" => 301_u64, "ok" => false, "path" => format_args!("a{}", 1));
        lines.flush(Duration::from_secs(10));
        let line = &captured.lines()[0];
        assert_eq!(
            (&line["level"], &line["msg"]),
            (&"warn".into(), &"slow \"request\"\n".into())
        );
        assert_eq!(
            (&line["took-ms"], &line["ok"], &line["path"]),
            (&301.into(), &false.into(), &"a1".into())
        );
        assert_eq!(line["member"], "8e9e05c52164694d");
        let caller = line["caller"].as_str().unwrap();
        assert!(caller.starts_with("log_output.rs:"), "{caller}");
        let text = String::from_utf8(captured.0.lock().unwrap().clone()).unwrap();
        assert!(
            text.starts_with("{\"level\":\"warn\",\"ts\":\"20") && text.contains(",\"caller\":"),
            "{text}"
        );
    }

    #[test]
    fn console_line_is_tab_separated() {
        let captured = Captured::default();
        let (logger, lines) = start_log_to(captured.clone(), Level::Info, LogFormat::Console).unwrap();
        slog::warn!(logger, "slow"; "took-ms" => 301_u64, "path" => "a");
        slog::info!(logger, "two\nlines");
        lines.flush(Duration::from_secs(10));
        let text = String::from_utf8(captured.0.lock().unwrap().clone()).unwrap();
        let columns: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
        assert_eq!(columns[0][1], "warn");
        assert_eq!(columns[0][3], "slow");
        // slog serializes fields in reverse order.
        assert_eq!(columns[0][4], r#"{"path":"a","took-ms":301}"#);
        assert_eq!(columns[1][3..], ["two\\nlines"]);
    }

    #[test]
    fn log_level_can_change_at_runtime() {
        let captured = Captured::default();
        let (logger, lines) = start_log_to(captured.clone(), Level::Error, LogFormat::Json).unwrap();
        slog::info!(logger, "unheard");
        lines.set_level(Level::Debug);
        slog::debug!(logger, "heard");
        slog::crit!(logger, "last");
        lines.flush(Duration::from_secs(10));
        let logged: Vec<_> = captured
            .lines()
            .iter()
            .map(|line| (line["level"].clone(), line["msg"].clone()))
            .collect();
        assert_eq!(
            logged,
            [("debug".into(), "heard".into()), ("fatal".into(), "last".into())]
        );
    }

    /// An output that blocks until the test releases it.
    struct Stuck(Receiver<()>, Captured);

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv();
            self.1.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn stuck_output_drops_lines_without_blocking() {
        let captured = Captured::default();
        let (let_go, stuck) = mpsc::sync_channel(1);
        let (logger, lines) = start_log_to(Stuck(stuck, captured.clone()), Level::Info, LogFormat::Json).unwrap();
        for _ in 0..LOG_LINES_QUEUED_MAX + 100 {
            slog::info!(logger, "many");
        }
        assert!(
            (99..=100).contains(&lines.dropped()),
            "one line may be with the writer: {}",
            lines.dropped()
        );
        drop(let_go);
        // The queue drains now. Later lines are written, and the number of dropped lines is logged.
        assert!((0..10_000_000).any(|_| lines.flush(Duration::from_secs(10))));
        slog::info!(logger, "again");
        lines.flush(Duration::from_secs(10));
        let logged = captured.lines();
        assert!(
            logged.iter().any(|line| line["dropped-total"].as_u64() >= Some(99)),
            "{:?}",
            logged.last()
        );
        assert_eq!(logged.last().unwrap()["msg"], "again");
    }

    #[test]
    fn timestamps_are_utc_with_milliseconds() {
        let at = |ms| rfc3339(SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        assert_eq!(at(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(at(951_782_399_999), "2000-02-28T23:59:59.999Z");
        assert_eq!(at(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(at(1_772_323_200_005), "2026-03-01T00:00:00.005Z");
        assert_eq!(at(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
    }
}
