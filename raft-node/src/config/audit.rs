//! The flags of the audit log.

use display::suggestion;
use host::{
    StartError,
    audit::{Destination, Settings},
};

use super::{LogConfig, LogNote, LogOutput, flag_values::Values, values::list};

/// Returns the settings, or `None` if the audit log is off. `log` is the configuration of the member's own log.
pub fn read(values: &Values, log: &LogConfig, notes: &mut Vec<LogNote>) -> Result<Option<Settings>, StartError> {
    let exempt_users = list(values.text("audit-exempt-users"));
    let destination = values.read("audit-log", |text| destination(text, log))?;
    if destination.is_none() && !exempt_users.is_empty() {
        notes.push(LogNote::AuditLogIsOff);
    }
    Ok(destination.map(|destination| Settings {
        destination,
        exempt_users,
    }))
}

fn destination(text: &str, log: &LogConfig) -> Result<Option<Destination>, String> {
    match text.trim() {
        "" => Ok(None),
        // Kubernetes' own audit log spells it `-`.
        "stdout" | "-" | "/dev/stdout" => Ok(Some(Destination::Stdout)),
        path if log.outputs.contains(&LogOutput::File(path.into())) => {
            Err("--log-outputs writes to this file. The audit log needs its own".to_owned())
        }
        path if path.contains(['/', '.']) => Ok(Some(Destination::Path(path.into()))),
        // A misspelled keyword, or `true`, must not be taken for a file name.
        word => Err(format!(
            "stdout or the path of a file, with a / or a . in it, is needed{}",
            suggestion(word, ["stdout"])
        )),
    }
}
