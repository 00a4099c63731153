//! Defines the global flags and builds a client from them. The flag names, defaults and `ETCDCTL_*` variables match
//! etcdctl's.

use std::{cell::OnceCell, fs, sync::Once, time::Duration};

use clap::{ArgAction, Args};
use dipper_client::{
    Client, ClientBuilder, ConnectOptions, Tls, Writes,
    rustls::{ClientConfig, pki_types::ServerName},
};
use prost::Message;

use super::{
    discovery::Discovery,
    parse,
    program::print_remark,
    secret::{self, Secret},
};
use crate::{
    failure::{Exit, Failure, check_message_size},
    output::{Format, Output, print},
};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// Default of `--command-timeout`, the same as in etcdctl.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Default of `--dial-timeout`. It also replaces 0, with which every check of a member's reachability would fail.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The meaning of `--keepalive-timeout=0`, which is gRPC's default, as in etcdctl.
const GRPC_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Flags accepted before or after any command.
#[allow(clippy::struct_excessive_bools)] // These mirror etcdctl's flags.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// gRPC endpoints
    #[arg(
        long,
        env = "ETCDCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINT,
        global = true
    )]
    pub endpoints: Vec<String>,
    #[command(flatten)]
    discovery: Discovery,
    /// Output format (fields, json, protobuf, simple, table)
    #[arg(short, long, env = "ETCDCTL_WRITE_OUT", default_value = "simple", global = true)]
    write_out: String,
    /// Print keys and values (simple format) or IDs (fields format, and JSON of member commands) in hexadecimal
    #[arg(long, env = "ETCDCTL_HEX", global = true)]
    hex: bool,
    /// Time to wait for a connection before the next endpoint is also tried (0: the default)
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", default_value = "2s", value_parser = parse::timeout, global = true)]
    dial_timeout: Duration,
    /// Command timeout [default: 5s] (does not apply to watch, lock, elect and keep-alive; applies to snapshot save
    /// only if set)
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = parse::timeout, global = true)]
    pub command_timeout: Option<Duration>,
    /// Interval between keepalive pings on an active connection; etcd requires at least 5s (0: no pings)
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIME", default_value = "6s", value_parser = parse::timeout, global = true)]
    keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping (0: 20s)
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIMEOUT", default_value = "6s", value_parser = parse::timeout, global = true)]
    keepalive_timeout: Duration,
    /// Maximum request size in bytes (0: only the server's limit applies)
    #[arg(long, env = "ETCDCTL_MAX_REQUEST_BYTES", default_value_t = 0, value_parser = parse::size, global = true)]
    max_request_bytes: usize,
    /// Maximum response size in bytes (0: unlimited)
    #[arg(long, env = "ETCDCTL_MAX_RECV_BYTES", default_value_t = 0, value_parser = parse::size, global = true)]
    max_recv_bytes: usize,
    /// Username[:password] for authentication (prompts for the password if omitted)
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
    /// Disable transport security for endpoints without a URL scheme
    #[arg(long, env = "ETCDCTL_INSECURE_TRANSPORT", default_value_t = true, default_missing_value = "true",
        num_args = 0..=1, require_equals = true, action = ArgAction::Set, global = true)]
    insecure_transport: bool,
    /// Accepted for etcdctl compatibility; has no effect
    #[arg(long, env = "ETCDCTL_DEBUG", global = true)]
    debug: bool,
    /// The password entered at the prompt.
    #[arg(skip)]
    prompted_password: OnceCell<Secret>,
    /// Whether clients also log in at a member that has no quorum.
    #[arg(skip)]
    is_for_status: bool,
}

/// TLS settings and credentials for the destination cluster of `make-mirror`, `follow` and `move`.
#[derive(Debug, Args)]
pub struct Destination {
    // Each flag needs an explicit id. The default id, the field name, would collide with the source's global flag.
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
    /// Disable transport security for destination endpoints without a URL scheme
    #[arg(long = "dest-insecure-transport", id = "dest-insecure-transport", default_value_t = true,
        default_missing_value = "true", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    insecure_transport: bool,
    /// Username[:password] for the destination (prompts for the password if omitted)
    #[arg(long = "dest-user", id = "dest-user")]
    user: Option<Secret>,
    /// Password for the destination (if this option is used, --dest-user shouldn't include a password)
    #[arg(long = "dest-password", id = "dest-password")]
    password: Option<Secret>,
}

impl Global {
    /// Returns a copy of the global flags for connecting to a destination cluster. The copy inherits no credentials or
    /// trusted CAs from the source cluster.
    pub fn for_destination(&self, endpoints: &str, destination: Destination) -> Result<Self, Failure> {
        let is_missing = |user: &Secret| destination.password.is_none() && user.name_and_password().1.is_none();
        let password = if destination.user.as_ref().is_some_and(is_missing) {
            Some(Secret(secret::prompt_password("Destination Password: ")?))
        } else {
            destination.password
        };
        Ok(Self {
            endpoints: endpoint_list(&[endpoints], "the destination")?,
            cacert: destination.cacert,
            cert: destination.cert,
            key: destination.key,
            insecure_transport: destination.insecure_transport,
            insecure_skip_tls_verify: false,
            user: destination.user,
            password,
            auth_jwt_token: None,
            discovery: Discovery::default(),
            prompted_password: OnceCell::new(),
            ..self.clone()
        })
    }

    /// Returns a copy of the global flags that does not log in.
    pub fn without_login(&self) -> Self {
        Self {
            user: None,
            password: None,
            auth_jwt_token: None,
            ..self.clone()
        }
    }

    /// Lets clients log in without a quorum, for a command that needs only the status of members.
    pub fn without_quorum(self) -> Self {
        Self {
            is_for_status: true,
            ..self
        }
    }

    /// Returns whether `--endpoints` differs from its default.
    pub fn has_named_endpoints(&self) -> bool {
        self.endpoints != [DEFAULT_ENDPOINT]
    }

    /// Returns whether a user, a CA or a certificate is set.
    pub fn has_credentials(&self) -> bool {
        self.user.is_some() || !self.cacert.is_empty() || !self.cert.is_empty()
    }

    /// Returns the files of the CA, the certificate and the key that are given.
    pub fn tls_files(&self) -> impl Iterator<Item = &String> {
        [&self.cacert, &self.cert, &self.key]
            .into_iter()
            .filter(|file| !file.is_empty())
    }

    /// Returns whether a flag or one of `--endpoints` calls for TLS.
    pub fn uses_tls(&self) -> bool {
        !matches!(self.tls(&self.endpoints), Ok(None))
    }

    /// Tidies `--endpoints`, or replaces them with those found through `--discovery-srv`.
    pub fn with_resolved_endpoints(mut self) -> Result<Self, Failure> {
        self.endpoints = match self.discovery.endpoints()? {
            Some(endpoints) => endpoints,
            None => endpoint_list(&self.endpoints, "--endpoints")?,
        };
        Ok(self)
    }

    /// Rejects a request larger than `--max-request-bytes`.
    pub fn check_request(&self, request: &impl Message) -> Result<(), Failure> {
        check_message_size("trying to send message", request, self.max_request_bytes)
    }

    /// Returns a client for `--endpoints`. The client does not connect until its first request.
    pub fn client(&self) -> Result<Client, Failure> {
        self.client_of(&self.endpoints)
    }

    /// Returns the URLs at which to contact a member that advertises `urls`. If credentials need TLS, those are the
    /// member's TLS URLs, or else its plaintext URLs with a TLS scheme, because one port can serve both.
    pub fn usable_urls(&self, urls: &[String]) -> Vec<String> {
        let is_skipped = |url: &str| self.needs_tls(url) && urls.iter().any(|other| has_tls_scheme(other));
        let kept = urls.iter().filter(|url| !is_skipped(url));
        kept.map(|url| self.secured(url)).collect()
    }

    fn secured(&self, url: &str) -> String {
        match url.split_once(':') {
            Some((scheme, rest)) if self.needs_tls(url) => format!("{scheme}s:{rest}"),
            _ => url.to_owned(),
        }
    }

    /// Returns whether `url` would carry a password or token in plaintext, although the user has chosen TLS for
    /// `--endpoints` and has not listed this URL there.
    fn needs_tls(&self, url: &str) -> bool {
        let is_tls = |given: &String| has_tls_scheme(given) || !has_plaintext_scheme(given) && self.uses_tls();
        has_plaintext_scheme(url)
            && (self.user.is_some() || self.auth_jwt_token.is_some())
            && self.endpoints.iter().all(|given| given != url)
            && self.endpoints.iter().any(is_tls)
    }

    /// Returns a client for `endpoints` instead of `--endpoints`. It uses TLS wherever the credentials need it.
    pub fn client_of<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<Client, Failure> {
        let url = |url: &E| self.secured(&with_host(url.as_ref()));
        let endpoints: Vec<_> = endpoints.iter().map(url).collect();
        let builder = self
            .credentials(&endpoints)?
            .endpoints(&endpoints)
            .options(self.options());
        builder.lazy().map_err(|error| Failure::arguments(error.to_string()))
    }

    /// Returns a client builder with the credentials and TLS settings for `endpoints`. The caller must still add
    /// `endpoints` to the builder.
    pub fn credentials<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<ClientBuilder, Failure> {
        let builder = Client::builder();
        let token = self.auth_jwt_token.as_ref().filter(|token| !token.0.is_empty());
        let builder = match (self.user_and_password()?, token) {
            (_, Some(token)) => builder.token(&token.0),
            (Some((name, password)), None) if self.is_for_status => builder.user_for_status(name, password),
            (Some((name, password)), None) => builder.user(name, password),
            (None, None) => builder,
        };
        Ok(match self.tls(endpoints)? {
            Some(tls) => builder.tls(tls),
            None => builder,
        })
    }

    /// Returns the TLS configuration for an `https` URL at `host`, and the name that its certificate must have.
    pub fn rustls_config(&self, url: &str, host: &str) -> Result<(ClientConfig, ServerName<'static>), Failure> {
        let tls = self.tls(&[url])?.expect("the URL's scheme calls for TLS");
        let name = self.discovery.server_name().map_or(host, String::as_str);
        Ok((
            tls.to_rustls(),
            proto::tls::server_name(name).map_err(Failure::arguments)?,
        ))
    }

    /// Returns the TLS configuration, or `None` if neither a flag nor an endpoint's scheme calls for TLS.
    fn tls<E: AsRef<str>>(&self, endpoints: &[E]) -> Result<Option<Tls>, Failure> {
        let is_given = |file: &String| !file.is_empty();
        let read = |flag: &str, file: &String| {
            fs::read(file).map_err(|error| Failure::arguments(format!("--{flag} {file}: {error}")))
        };
        let is_wanted = [&self.cacert, &self.cert, &self.key].into_iter().any(is_given)
            || !self.insecure_transport
            || self.insecure_skip_tls_verify && !endpoints.iter().all(|url| has_plaintext_scheme(url.as_ref()))
            || endpoints.iter().any(|endpoint| has_tls_scheme(endpoint.as_ref()));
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

    /// Returns the user name and password, prompting for the password if necessary.
    pub fn user_and_password(&self) -> Result<Option<(&str, &str)>, Failure> {
        let Some(user) = self.user.as_ref().filter(|user| !user.0.is_empty()) else {
            return Ok(None);
        };
        let credentials = match (&self.password, user.name_and_password()) {
            (Some(password), (_, inline)) if !password.0.is_empty() => {
                static WARNED: Once = Once::new();
                if inline.is_some() {
                    let text =
                        "Warning: --password or ETCDCTL_PASSWORD is set, so all of --user is the name, with its colon";
                    WARNED.call_once(|| print_remark(text));
                }
                (user.0.as_str(), password.0.as_str())
            }
            (_, (name, Some(password))) => (name, password),
            (_, (name, None)) => {
                // Prompt only once, even if the command creates several clients.
                if self.prompted_password.get().is_none() {
                    drop(
                        self.prompted_password
                            .set(Secret(secret::prompt_password("Password: ")?)),
                    );
                }
                (
                    name,
                    self.prompted_password
                        .get()
                        .map_or("", |prompted_password| &prompted_password.0),
                )
            }
        };
        Ok(Some(credentials))
    }

    pub fn options(&self) -> ConnectOptions {
        let unless_zero = |given: Duration, default| if given.is_zero() { default } else { given };
        ConnectOptions {
            call_deadline: self.command_timeout.unwrap_or(COMMAND_TIMEOUT),
            connect_timeout: unless_zero(self.dial_timeout, DIAL_TIMEOUT),
            keepalive_interval: self.keepalive_time,
            keepalive_timeout: unless_zero(self.keepalive_timeout, GRPC_KEEPALIVE_TIMEOUT),
            // Send writes to the endpoints that the user named, instead of routing them to the leader.
            writes: Writes::ToEndpoints,
            ..Default::default()
        }
    }

    /// Returns the printer configured by `--write-out` and `--hex`.
    pub fn output(&self) -> Result<Output, Failure> {
        let format = Format::ALL.iter().find(|format| format.name() == self.write_out);
        let format = *format.ok_or_else(|| Failure::new(Exit::BadFeature, "unsupported output format"))?;
        Ok(Output {
            format,
            hex: self.hex,
            value_only: false,
            reply_bytes_max: self.max_recv_bytes,
        })
    }
}

fn endpoint_list<S: AsRef<str>>(lists: &[S], origin: &str) -> Result<Vec<String>, Failure> {
    let endpoints = parse::items(lists);
    if endpoints.is_empty() {
        let text = format!("{origin} names no endpoint. Give a list such as 10.0.0.1:2379,10.0.0.2:2379");
        return Err(Failure::arguments(text));
    }
    Ok(endpoints)
}

/// Completes `:2379` and `http://:2379`, which in Go mean this host.
fn with_host(url: &str) -> String {
    let start = url.find("://").map_or(0, |at| at + "://".len());
    match url.split_at(start) {
        (scheme, rest) if rest.starts_with(':') && !scheme.starts_with("unix") => format!("{scheme}localhost{rest}"),
        _ => url.to_owned(),
    }
}

fn has_tls_scheme(url: &str) -> bool {
    has_scheme(url, ["https", "unixs"])
}

fn has_plaintext_scheme(url: &str) -> bool {
    has_scheme(url, ["http", "unix"])
}

fn has_scheme(url: &str, schemes: [&str; 2]) -> bool {
    let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
    schemes.iter().any(|known| known.eq_ignore_ascii_case(scheme))
}

/// Prints the global flags, for the `options` command.
pub fn show(command: &clap::Command) -> Result<(), Failure> {
    let flags = command.get_arguments().filter(|flag| flag.is_global_set()).cloned();
    let mut help = clap::Command::new("dipperctl")
        .disable_help_flag(true)
        .help_template("The following options can be passed to any command:\n\n{options}\n")
        .args(flags);
    print(help.render_help().to_string().as_bytes())
}
