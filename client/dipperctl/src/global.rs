//! The flags that every command takes, with etcdctl's names, defaults and `ETCDCTL_*` variables, and the
//! client that they describe.

use std::{cell::OnceCell, fs, io::Write, time::Duration};

use clap::{ArgAction, Args};
use dipper_client::{Client, ClientBuilder, ConnectOptions, Tls, Writes};
use prost::Message;

use crate::{
    discovery::Discovery,
    failure::{Exit, Failure},
    output::{Format, Output},
    secret::{self, Secret},
};

/// etcdctl's default.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Flags before or after any command.
#[allow(clippy::struct_excessive_bools)] // etcdctl's, as they are.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// gRPC endpoints
    #[arg(
        long,
        env = "ETCDCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        global = true
    )]
    pub endpoints: Vec<String>,
    #[command(flatten)]
    discovery: Discovery,
    /// Output format (fields, json, protobuf, simple, table)
    #[arg(short, long, env = "ETCDCTL_WRITE_OUT", default_value = "simple", global = true)]
    write_out: String,
    /// Print byte strings as hex encoded strings
    #[arg(long, env = "ETCDCTL_HEX", global = true)]
    hex: bool,
    /// How long one attempt to connect may take
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", default_value = "2s", value_parser = duration, global = true)]
    dial_timeout: Duration,
    /// How long a command may take [default: 5s] (watch, lock, elect and keep-alive have no limit, snapshot save has none by default)
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = duration, global = true)]
    pub command_timeout: Option<Duration>,
    /// How often a connection in use is pinged; etcd allows no less than 5s
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIME", default_value = "6s", value_parser = duration, global = true)]
    keepalive_time: Duration,
    /// How long a ping may stay unanswered
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIMEOUT", default_value = "6s", value_parser = duration, global = true)]
    keepalive_timeout: Duration,
    /// The largest request that is sent, in bytes (0: what the member takes)
    #[arg(long, env = "ETCDCTL_MAX_REQUEST_BYTES", default_value_t = 0, global = true)]
    max_request_bytes: usize,
    /// The largest reply that is printed, in bytes (0: any)
    #[arg(long, env = "ETCDCTL_MAX_RECV_BYTES", default_value_t = 0, global = true)]
    max_recv_bytes: usize,
    /// Username[:password] for authentication (the password is asked for if it is not given)
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true, global = true)]
    user: Option<Secret>,
    /// Password for authentication (if this option is used, --user option shouldn't include password)
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true, global = true)]
    password: Option<Secret>,
    /// JWT token for authentication (if this option is used, --user and --password should not be set)
    #[arg(long, env = "ETCDCTL_AUTH_JWT_TOKEN", hide_env_values = true, global = true)]
    auth_jwt_token: Option<Secret>,
    /// Verify certificates of TLS-enabled secure servers using this CA bundle
    #[arg(
        long,
        env = "ETCDCTL_CACERT",
        default_value = "",
        hide_default_value = true,
        global = true
    )]
    cacert: String,
    /// Identify secure client using this TLS certificate file
    #[arg(
        long,
        env = "ETCDCTL_CERT",
        default_value = "",
        hide_default_value = true,
        global = true
    )]
    cert: String,
    /// Identify secure client using this TLS key file
    #[arg(
        long,
        env = "ETCDCTL_KEY",
        default_value = "",
        hide_default_value = true,
        global = true
    )]
    key: String,
    /// Skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", global = true)]
    insecure_skip_tls_verify: bool,
    /// Disable transport security for client connections that name no scheme
    #[arg(long, env = "ETCDCTL_INSECURE_TRANSPORT", default_value_t = true, default_missing_value = "true",
        num_args = 0..=1, require_equals = true, action = ArgAction::Set, global = true)]
    insecure_transport: bool,
    /// Accepted for etcdctl's sake; there is nothing more to print
    #[arg(long, env = "ETCDCTL_DEBUG", global = true)]
    debug: bool,
    /// The password that was typed.
    #[arg(skip)]
    typed: OnceCell<Secret>,
}

/// What another cluster than the one that a command is about is shown.
#[derive(Debug, Args)]
pub struct Destination {
    // Each has an id of its own: under its field's name it would take the place of the source's flag.
    /// Verify the destination's certificates using this CA bundle
    #[arg(
        long = "dest-cacert",
        id = "dest-cacert",
        default_value = "",
        hide_default_value = true
    )]
    cacert: String,
    /// Identify this client at the destination using this TLS certificate file
    #[arg(long = "dest-cert", id = "dest-cert", default_value = "", hide_default_value = true)]
    cert: String,
    /// Identify this client at the destination using this TLS key file
    #[arg(long = "dest-key", id = "dest-key", default_value = "", hide_default_value = true)]
    key: String,
    /// Disable transport security for a destination that names no scheme
    #[arg(long = "dest-insecure-transport", id = "dest-insecure-transport", default_value_t = true, default_missing_value = "true", num_args = 0..=1,
        require_equals = true, action = ArgAction::Set)]
    insecure_transport: bool,
    /// Username[:password] at the destination (the password is asked for if it is not given)
    #[arg(long = "dest-user", id = "dest-user")]
    user: Option<Secret>,
    /// Password at the destination (if this option is used, --dest-user shouldn't include a password)
    #[arg(long = "dest-password", id = "dest-password")]
    password: Option<Secret>,
}

impl Global {
    /// The same for another cluster, which trusts nobody because this one does.
    pub fn at(&self, endpoints: &str, destination: Destination) -> Result<Self, Failure> {
        let is_missing = |user: &Secret| destination.password.is_none() && user.name_and_password().1.is_none();
        let password = if destination.user.as_ref().is_some_and(is_missing) {
            Some(Secret(secret::ask("Destination Password: ")?))
        } else {
            destination.password
        };
        Ok(Self {
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
            cacert: destination.cacert,
            cert: destination.cert,
            key: destination.key,
            insecure_transport: destination.insecure_transport,
            insecure_skip_tls_verify: false,
            user: destination.user,
            password,
            auth_jwt_token: None,
            discovery: Discovery::default(),
            typed: OnceCell::new(),
            ..self.clone()
        })
    }

    /// The same with the endpoints that `--discovery-srv` finds, if it is given.
    pub fn discovered(mut self) -> Result<Self, Failure> {
        if let Some(endpoints) = self.discovery.endpoints()? {
            self.endpoints = endpoints;
        }
        Ok(self)
    }

    /// Refuses a request that `--max-request-bytes` forbids.
    pub fn check_request(&self, request: &impl Message) -> Result<(), Failure> {
        within("trying to send message", request, self.max_request_bytes)
    }

    /// A client of the given endpoints; it connects with its first call.
    pub fn client(&self) -> Result<Client, Failure> {
        self.client_of(&self.endpoints)
    }

    /// A client of these endpoints instead.
    pub fn client_of<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<Client, Failure> {
        let builder = self
            .credentials(endpoints)?
            .endpoints(endpoints)
            .options(self.options());
        builder.lazy().map_err(|error| Failure::arguments(error.to_string()))
    }

    /// A client that shows these endpoints what it was given to show, and does not know them yet.
    pub fn credentials<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<ClientBuilder, Failure> {
        let builder = Client::builder();
        let builder = match (self.asker()?, &self.auth_jwt_token) {
            (_, Some(token)) => builder.token(&token.0),
            (Some((name, password)), None) => builder.user(name, password),
            (None, None) => builder,
        };
        Ok(match self.tls(endpoints)? {
            Some(tls) => builder.tls(tls),
            None => builder,
        })
    }

    /// On which terms TLS is talked, if it is asked for at all.
    fn tls<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<Option<Tls>, Failure> {
        let is_given = |file: &String| !file.is_empty();
        let read = |flag: &str, file: &String| {
            fs::read(file).map_err(|error| Failure::arguments(format!("--{flag} {file}: {error}")))
        };
        let is_wanted = [&self.cacert, &self.cert, &self.key].into_iter().any(is_given)
            || !self.insecure_transport
            || endpoints.iter().any(|endpoint| {
                ["https:", "unixs:"]
                    .iter()
                    .any(|scheme| endpoint.as_ref().starts_with(scheme))
            });
        if !is_wanted {
            return Ok(None);
        }
        let tls = if self.insecure_skip_tls_verify {
            Tls::trusting_anyone()
        } else if is_given(&self.cacert) {
            Tls::signed_by(&read("cacert", &self.cacert)?)
        } else {
            Tls::of_this_machine()
        };
        let mut tls = tls.map_err(|error| Failure::arguments(format!("--cacert {}: {error}", self.cacert)))?;
        if let Some(name) = self.discovery.server_name() {
            let named = tls.with_server_name(name);
            tls = named.map_err(|error| Failure::arguments(format!("--discovery-srv {name}: {error}")))?;
        }
        if !is_given(&self.cert) && !is_given(&self.key) {
            return Ok(Some(tls));
        }
        let tls = tls.with_certificate(&read("cert", &self.cert)?, &read("key", &self.key)?);
        let why = |error| format!("--cert {} --key {}: {error}", self.cert, self.key);
        tls.map(Some).map_err(|error| Failure::arguments(why(error)))
    }

    /// The user's name and password.
    fn asker(&self) -> Result<Option<(&str, &str)>, Failure> {
        let Some(user) = self.user.as_ref().filter(|user| !user.0.is_empty()) else {
            return Ok(None);
        };
        let asked = match (&self.password, user.name_and_password()) {
            (Some(password), _) if !password.0.is_empty() => (user.0.as_str(), password.0.as_str()),
            (_, (name, Some(password))) => (name, password),
            (_, (name, None)) => {
                // Once, however many clients there are.
                if self.typed.get().is_none() {
                    drop(self.typed.set(Secret(secret::ask("Password: ")?)));
                }
                (name, self.typed.get().map_or("", |typed| &typed.0))
            }
        };
        Ok(Some(asked))
    }

    pub fn options(&self) -> ConnectOptions {
        ConnectOptions {
            call_deadline: self.command_timeout.unwrap_or(COMMAND_TIMEOUT),
            connect_timeout: self.dial_timeout,
            keepalive_interval: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            // A user who names endpoints wants these asked, not the leader behind them.
            writes: Writes::ToEndpoints,
            ..Default::default()
        }
    }

    /// The printer for `--write-out` and `--hex`.
    pub fn output(&self) -> Result<Output, Failure> {
        let format = match self.write_out.as_str() {
            "simple" => Format::Simple,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "fields" => Format::Fields,
            "table" => Format::Table,
            _ => return Err(Failure::new(Exit::BadFeature, "unsupported output format")),
        };
        Ok(Output {
            format,
            hex: self.hex,
            value_only: false,
            reply_bytes_max: self.max_recv_bytes,
        })
    }
}

/// `options`: the flags before or after any command.
pub fn show(command: &clap::Command) -> Result<(), Failure> {
    let flags = command.get_arguments().filter(|flag| flag.is_global_set()).cloned();
    let mut shown = clap::Command::new("dipperctl")
        .disable_help_flag(true)
        .help_template("The following options can be passed to any command:\n\n{options}\n")
        .args(flags);
    Ok(std::io::stdout().write_all(shown.render_help().to_string().as_bytes())?)
}

/// gRPC's complaint about a message that is larger than `max`; 0 is no limit.
pub fn within(doing: &str, message: &impl Message, max: usize) -> Result<(), Failure> {
    let length = message.encoded_len();
    if max == 0 || length <= max {
        return Ok(());
    }
    let text = format!("rpc error: code = ResourceExhausted desc = {doing} larger than max ({length} vs. {max})");
    Err(Failure::new(Exit::Error, text))
}

/// Go's durations with one unit or several: `500ms`, `2s`, `1m30s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let bad = || format!("time: invalid duration {text:?}");
    let mut total = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest
            .find(|char: char| !char.is_ascii_digit() && char != '.')
            .ok_or_else(bad)?;
        let (number, tail) = rest.split_at(digits);
        let unit_end = tail.find(|char: char| char.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return Err(bad()),
        };
        total += number.parse::<f64>().map_err(|_| bad())? * seconds;
        rest = tail;
    }
    if text.is_empty() {
        Err(bad())
    } else {
        Duration::try_from_secs_f64(total).map_err(|_| bad())
    }
}

/// Go's complaint about a number, word for word.
pub fn parse_i64(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| go_parse_error("ParseInt", text, &error))
}

/// As [`parse_i64`], without a sign.
pub fn parse_u64(text: &str, radix: u32) -> Result<u64, String> {
    u64::from_str_radix(text, radix).map_err(|error| go_parse_error("ParseUint", text, &error))
}

fn go_parse_error(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let why = match error.kind() {
        PosOverflow | NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {text:?}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_as_go_reads_them() {
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        for bad in ["", "5", "s", "5 s", "5x"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
