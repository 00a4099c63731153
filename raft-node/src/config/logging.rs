//! The logging flags: level, format and outputs.
//!
//! The `log_output` module writes the log.

use std::{path::PathBuf, time::Duration};

use display::suggestion;
use host::StartError;
use serde_json::Value as Json;
use slog::Level;

use super::{checks::bad_value, flag_values::Values, values::switch};

/// A destination of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// Appends to a file.
    File(PathBuf),
}

/// The format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    /// Human-readable text, with the fields in JSON.
    Console,
}

/// Settings for log file rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub file_bytes_max: u64,
    /// Maximum age of rotated files; `None` is unlimited.
    pub age_max: Option<Duration>,
    /// Maximum number of rotated files; `None` is unlimited.
    pub files_max: Option<usize>,
    /// Whether rotated files are compressed with gzip.
    pub compresses: bool,
}

/// The logging configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: Level,
    pub format: LogFormat,
    pub outputs: Vec<LogOutput>,
    /// Rotation settings for the single log file in `outputs`.
    pub rotation: Option<Rotation>,
}

/// The level that suppresses everything but a member's final, fatal message.
const LAST: Level = Level::Critical;

const LEVELS: &[(&str, Level)] = &[
    ("debug", Level::Debug),
    ("info", Level::Info),
    ("warn", Level::Warning),
    ("error", Level::Error),
    ("panic", LAST),
    ("fatal", LAST),
];

/// Parses the logging flags.
pub fn log_to(values: &Values) -> Result<LogConfig, StartError> {
    let level = values.choose("log-level", LEVELS)?;
    let is_debug = values.read("debug", switch)? && !values.get("log-level").given;
    let outputs = values.read("log-outputs", outputs)?;
    let rotation = if values.read("enable-log-rotation", switch)? {
        let files = outputs.iter().filter(|output| matches!(output, LogOutput::File(_)));
        if files.count() != 1 {
            let why = "--log-outputs requires a single file path when log files are rotated";
            return Err(bad_value(values.get("enable-log-rotation"), why));
        }
        Some(values.read("log-rotation-config-json", rotation)?)
    } else {
        None
    };
    Ok(LogConfig {
        level: if is_debug { Level::Debug } else { level },
        format: values.choose(
            "log-format",
            &[("json", LogFormat::Json), ("console", LogFormat::Console)],
        )?,
        outputs,
        rotation,
    })
}

fn outputs(text: &str) -> Result<Vec<LogOutput>, String> {
    let mut outputs = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let output = match part {
            // systemd sends a service's stderr to the journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path if path.contains(['/', '.']) => LogOutput::File(path.into()),
            // A misspelled keyword must not be taken for a file name.
            word => {
                let needed = "default, stderr, stdout or the path of a file, with a / or a . in it, is needed";
                return Err(format!("{needed}{}", suggestion(word, ["default", "stderr", "stdout"])));
            }
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    if outputs.is_empty() {
        outputs.push(LogOutput::Stderr);
    }
    Ok(outputs)
}

/// Parses `{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}`. The units are MiB, days and files.
fn rotation(text: &str) -> Result<Rotation, String> {
    let object = match serde_json::from_str(text) {
        Ok(Json::Object(object)) => object,
        Ok(_) => return Err("a JSON object is needed".to_owned()),
        Err(error) => return Err(format!("improperly formatted log rotation config: {error}")),
    };
    let field = |name: &str| {
        object
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    };
    let number = |name: &str| match field(name) {
        None | Some(Json::Null) => Ok(0),
        Some(value) => value
            .as_u64()
            .ok_or_else(|| format!("{name}: a whole number is needed")),
    };
    let compresses = match field("compress") {
        None | Some(Json::Null) => false,
        Some(value) => value.as_bool().ok_or("compress: true or false is needed")?,
    };
    let some = |number: u64| Some(number).filter(|number| *number > 0);
    let mebibytes = some(number("maxsize")?).unwrap_or(100);
    Ok(Rotation {
        file_bytes_max: mebibytes.checked_mul(1 << 20).ok_or("maxsize: value out of range")?,
        age_max: some(number("maxage")?).map(|days| Duration::from_secs(days.saturating_mul(24 * 3600))),
        files_max: some(number("maxbackups")?).map(|files| files as usize),
        compresses,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_outputs_accept_standard_streams_and_files() {
        for (text, wanted) in [
            ("default", vec![LogOutput::Stderr]),
            ("stderr,systemd/journal", vec![LogOutput::Stderr]),
            (
                "stdout, /var/log/dipper.log",
                vec![LogOutput::Stdout, LogOutput::File("/var/log/dipper.log".into())],
            ),
        ] {
            assert_eq!(outputs(text), Ok(wanted), "{text}");
        }
        let refused = outputs("stdrr").unwrap_err();
        assert!(refused.contains("did you mean stderr?"), "{refused}");
    }

    #[test]
    fn log_rotation_limits_are_parsed_as_mebibytes_and_days() {
        let read = rotation(r#"{"maxsize": 2, "maxAge": 3, "maxbackups": 4, "localtime": false, "compress": true}"#);
        let wanted = Rotation {
            file_bytes_max: 2 << 20,
            age_max: Some(Duration::from_hours(72)),
            files_max: Some(4),
            compresses: true,
        };
        assert_eq!(read, Ok(wanted));
        assert_eq!(
            rotation("{}").map(|read| (read.file_bytes_max, read.age_max)),
            Ok((100 << 20, None))
        );
        for (text, why) in [
            ("{", "improperly formatted"),
            ("7", "a JSON object"),
            (r#"{"maxsize": -1}"#, "maxsize: a whole number"),
            (r#"{"compress": 1}"#, "compress: true or false"),
        ] {
            assert!(rotation(text).unwrap_err().contains(why), "{text}");
        }
    }
}
