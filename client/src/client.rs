//! [`Client`], its builder and options, and per-call deadlines.
//!
//! See `transport::route` for endpoint selection and `transport::retry` for the retry policy.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tonic::{Request, metadata::MetadataValue};

use crate::{
    Error, Tls,
    namespace::Namespace,
    transport::{
        auto_sync::AutoSync,
        login::Login,
        probe::Probes,
        route::{Credentials, Read, Route},
    },
};

/// The routing policy for writes, and whether reads go to the nearest member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writes {
    /// Send writes directly to the leader, which saves one network hop. While the leader is unknown, use any endpoint.
    /// The client may connect to a leader that is not among the configured endpoints, but never without TLS if any of
    /// them uses TLS, and only after checking that it belongs to the same cluster.
    ///
    /// Reads go to the nearest healthy endpoint, or to the leader if that is faster for a linearizable read.
    #[default]
    ToLeader,
    /// Use only the configured endpoints, in order, as etcdctl does, and any that [`ClientBuilder::auto_sync`] adds.
    ToEndpoints,
}

/// Timeouts and routing options for a [`Client`].
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Total time limit for one call, including retries and backoff. Default 5 s.
    pub call_deadline: Duration,
    /// Time that a call waits for a connection to one endpoint before it also tries the next. Default 500 ms.
    ///
    /// The connection attempt itself gets at least 3 s, which allows for TLS at a round-trip time of 1 s.
    pub connect_timeout: Duration,
    /// Delay, beyond the endpoint's usual latency, after which a pending read is also sent to the next endpoint. The
    /// first response wins. Default 150 ms.
    pub hedge_after: Duration,
    /// Interval between HTTP/2 pings on a connection with open calls or streams. Default 6 s, because etcd disconnects
    /// clients that ping more often than every 5 s (`--grpc-keepalive-min-time`). Dipper has no such limit.
    pub keepalive_interval: Duration,
    /// Time to wait for a ping response before closing the connection. Default 2 s.
    pub keepalive_timeout: Duration,
    /// The routing policy for writes. Default [`Writes::ToLeader`].
    pub writes: Writes,
    /// Whether to multiplex puts, gets, deletes and transactions over one long-lived stream per endpoint. Default
    /// false.
    ///
    /// With many concurrent requests, a shared stream uses much less CPU than unary calls. The client falls back to
    /// unary calls if the server does not support the stream, as is the case with etcd.
    pub streams: bool,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            call_deadline: Duration::from_secs(5),
            connect_timeout: Duration::from_millis(500),
            hedge_after: Duration::from_millis(150),
            keepalive_interval: Duration::from_secs(6),
            keepalive_timeout: Duration::from_secs(2),
            writes: Writes::ToLeader,
            streams: false,
        }
    }
}

impl ConnectOptions {
    /// Shortens the keepalive settings to detect an unresponsive member within 400 ms.
    ///
    /// Do not use this with etcd, which rejects such frequent pings with `too_many_pings` and closes the connection.
    /// Do not use it at round-trip times near 200 ms or above.
    #[must_use]
    pub fn for_dipper_only(mut self) -> Self {
        self.keepalive_interval = Duration::from_millis(200);
        self.keepalive_timeout = Duration::from_millis(200);
        self
    }
}

/// A builder for a [`Client`], created by [`Client::builder`].
///
/// New options are added to this builder, because a new field in [`ConnectOptions`] would break callers that construct
/// it with a struct literal.
#[derive(Clone, Debug, Default)]
#[must_use = "nothing is connected before connect() or lazy()"]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    options: ConnectOptions,
    credentials: Credentials,
    /// Zero disables auto-sync.
    auto_sync_interval: Duration,
}

impl ClientBuilder {
    /// Adds endpoints, which are tried in order.
    ///
    /// The accepted forms are `host:port`, `http://host:port`, `https://host:port`, `unix:///path` for a Unix socket,
    /// and `unixs:///path` for a Unix socket with TLS.
    pub fn endpoints<E>(mut self, endpoints: E) -> Self
    where
        E: IntoIterator,
        E::Item: AsRef<str>,
    {
        let endpoints = endpoints.into_iter();
        self.endpoints
            .extend(endpoints.map(|endpoint| endpoint.as_ref().to_owned()));
        self
    }

    /// Sets the timeouts and routing options.
    pub fn options(mut self, options: ConnectOptions) -> Self {
        self.options = options;
        self
    }

    /// Authenticates with a user name and password.
    ///
    /// The client logs in on the first call, and again whenever the server rejects its token. The credentials are
    /// ignored if authentication is disabled on the cluster.
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials.login = Some(Arc::new(Login::with_password(name.into(), password.into())));
        self
    }

    /// Authenticates with an existing token. The client cannot renew the token when it expires.
    pub fn token(mut self, token: impl AsRef<str>) -> Self {
        self.credentials.login = Some(Arc::new(Login::with_token(token.as_ref())));
        self
    }

    /// Sets the TLS configuration for `https://` and `unixs://` endpoints, and enables TLS for endpoints without a
    /// scheme.
    ///
    /// By default, server certificates are verified against the system's root CAs.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.credentials.tls = Some(tls);
        self
    }

    /// Follows the cluster's member list, so that the client outlives the replacement of all its endpoints. This is the
    /// equivalent of `AutoSyncInterval` in etcd's Go client. It is off by default, and a zero `interval` turns it off.
    ///
    /// A background task reads the list when the client is created, then after each `interval` (at least 100 ms), and
    /// about once a second while endpoints fail. The task ends with the client's last clone, watch, keep-alive or lock.
    ///
    /// The client adopts a voting member's advertised URL once it has reached the same cluster there. It never moves
    /// from TLS to plaintext, and it keeps the configured endpoints as a fallback. [`Client::active_endpoints`] returns
    /// the result.
    ///
    /// ```no_run
    /// # async fn connect() -> Result<dipper_client::Client, dipper_client::Error> {
    /// use std::time::Duration;
    ///
    /// let builder = dipper_client::Client::builder().endpoints(["10.0.0.1:2379"]);
    /// builder.auto_sync(Duration::from_secs(30)).connect().await
    /// # }
    /// ```
    #[doc(alias = "AutoSyncInterval")]
    pub fn auto_sync(mut self, interval: Duration) -> Self {
        self.auto_sync_interval = interval;
        self
    }

    /// Connects to the first endpoint that responds, and tries to discover the leader.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BadEndpoint`] if an endpoint is invalid, and [`Error::Unavailable`] or [`Error::Timeout`] if no
    /// endpoint responds within the call deadline.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.lazy()?;
        client.status().await?;
        client.learn_leader().await;
        Ok(client)
    }

    /// Creates a client that connects on its first call, or in the background with [`ClientBuilder::auto_sync`]. Must
    /// be called within a tokio runtime.
    pub fn lazy(self) -> Result<Client, Error> {
        let route = Arc::new(Route::new(self.endpoints, &self.options, self.credentials)?);
        let (options, interval) = (Arc::new(self.options), self.auto_sync_interval);
        let auto_sync = (!interval.is_zero()).then(|| Arc::new(AutoSync::start(&route, &options, interval)));
        Ok(Client {
            route,
            options,
            namespace: None,
            auto_sync,
            probes: Arc::default(),
        })
    }
}

/// A client for an etcd or Dipper cluster.
///
/// Clones are cheap and share their connections. Any number of calls may run concurrently. See the [crate
/// documentation](crate) for an example and the retry policy.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) route: Arc<Route>,
    pub(crate) options: Arc<ConnectOptions>,
    pub(crate) namespace: Option<Namespace>,
    pub(crate) auto_sync: Option<Arc<AutoSync>>,
    pub(crate) probes: Arc<Probes>,
}

impl Client {
    /// Returns a builder. At least one endpoint must be added with [`ClientBuilder::endpoints`].
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects with these endpoints and options. Shorthand for [`ClientBuilder::connect`].
    pub async fn connect<E>(endpoints: E, options: ConnectOptions) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: AsRef<str>,
    {
        Self::builder().endpoints(endpoints).options(options).connect().await
    }

    /// Creates a client that connects on its first call. Shorthand for [`ClientBuilder::lazy`].
    pub fn lazy<E>(endpoints: E, options: ConnectOptions) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: AsRef<str>,
    {
        Self::builder().endpoints(endpoints).options(options).lazy()
    }

    /// Returns a client that shares these connections but has a different [`ConnectOptions::call_deadline`].
    #[must_use]
    pub fn with_deadline(&self, call_deadline: Duration) -> Self {
        let options = ConnectOptions {
            call_deadline,
            ..(*self.options).clone()
        };
        Self {
            options: Arc::new(options),
            ..self.clone()
        }
    }

    /// Returns the endpoints as they were configured.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.route.configured().iter().map(String::as_str)
    }

    /// Returns the endpoints in use: those that [`ClientBuilder::auto_sync`] has found in the member list, followed by
    /// the remaining configured ones. Without auto-sync, this equals [`Client::endpoints`].
    pub fn active_endpoints(&self) -> Vec<String> {
        let endpoints = self.route.endpoints();
        endpoints.iter().map(|endpoint| endpoint.name.clone()).collect()
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.call_deadline
    }

    /// Returns the error for a call that reached its deadline. `last` is the error of its last failed attempt.
    pub(crate) fn deadline_error(&self, last: Option<Error>) -> Error {
        let error = last.unwrap_or_else(|| {
            // A connection attempt can outlast `connect_timeout`, so it may not have failed yet.
            let endpoints = self.route.order(Read::Linearizable);
            let is_connected = endpoints.iter().any(|endpoint| endpoint.wire.is_open());
            if is_connected || self.options.call_deadline <= self.options.connect_timeout {
                return Error::timeout(self.options.call_deadline);
            }
            let cause = "connect timed out".to_owned();
            Error::Unavailable { cause }
        });
        error.at(&self.active_endpoints())
    }
}

/// Parameters for one attempt of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub deadline: Instant,
    /// Whether a member that has no leader should reject the request immediately, so that the client can try another
    /// member.
    pub requires_leader: bool,
}

impl Attempt {
    /// Returns the timeout to send to the server: the remaining time plus 1 s, so that the client's deadline expires
    /// first.
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()) + Duration::from_secs(1)
    }

    pub fn millis_left(&self) -> u32 {
        self.left().as_millis().try_into().unwrap_or(u32::MAX)
    }
}

/// Wraps `message` in a request with the attempt's timeout and `hasleader` metadata.
pub(crate) fn request_under<M>(message: M, attempt: Attempt) -> Request<M> {
    let mut request = Request::new(message);
    // tonic also enforces this timeout on the client side.
    request.set_timeout(attempt.left());
    if attempt.requires_leader {
        let yes = MetadataValue::from_static("true");
        request.metadata_mut().insert("hasleader", yes);
    }
    request
}
