//! [`Client`] and its builder.
//!
//! See `transport::route` for endpoint selection and `transport::retry` for the retry policy.

use std::{fmt::Display, sync::Arc, time::Duration};

use tonic::{Response, Status};

use crate::{
    ConnectOptions, Error, IntoBytes, Tls,
    namespace::{AddPrefix, Namespace, StripPrefix},
    transport::{
        Transport,
        attempt::Attempt,
        leader,
        login::Login,
        retry,
        route::{Credentials, Endpoint, Read, Route},
    },
};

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
        self.options = options.clamped();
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

    /// Like [`ClientBuilder::user`], but calls `provider` for the user name and password before each login, so that
    /// they can be rotated while the client runs.
    ///
    /// If `provider` fails, the call that needed the login fails with [`Code::Unauthenticated`](crate::Code).
    ///
    /// ```no_run
    /// # async fn connect() -> Result<dipper_client::Client, dipper_client::Error> {
    /// let builder = dipper_client::Client::builder().endpoints(["10.0.0.1:2379"]);
    /// let builder = builder.credentials(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/dipper")?;
    ///     Ok::<_, std::io::Error>(("app".to_owned(), password.trim_end().to_owned()))
    /// });
    /// builder.connect().await
    /// # }
    /// ```
    pub fn credentials<F, E>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(String, String), E>> + Send + 'static,
        E: Display,
    {
        self.credentials.login = Some(Arc::new(Login::with_provider(provider)));
        self
    }

    /// Like [`ClientBuilder::user`], but also logs in at a member that has no quorum. Dipper only.
    ///
    /// Such a member cannot know whether the password has changed, so its token is valid only for [`Client::status`]
    /// and for listing members and zones. Use this in tools that diagnose a cluster, and not for reading or writing keys.
    pub fn user_for_status(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        let mut login = Login::with_password(name.into(), password.into());
        login.accepts_status_token = true;
        self.credentials.login = Some(Arc::new(login));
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
        leader::learn(&client.transport).await;
        Ok(client)
    }

    /// Creates a client that connects on its first call, or in the background with [`ClientBuilder::auto_sync`]. Must
    /// be called within a tokio runtime.
    pub fn lazy(self) -> Result<Client, Error> {
        let route = Route::new(self.endpoints, &self.options, self.credentials)?;
        Ok(Client {
            transport: Transport::new(route, self.options, self.auto_sync_interval),
            namespace: None,
        })
    }
}

/// A client for an etcd or Dipper cluster.
///
/// Clones are cheap and share their connections. Any number of calls may run concurrently. See the [crate
/// documentation](crate) for an example and the retry policy.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) transport: Transport,
    namespace: Option<Namespace>,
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
        Self {
            transport: self.transport.with_deadline(call_deadline),
            namespace: self.namespace.clone(),
        }
    }

    /// Returns this client's [`ConnectOptions::call_deadline`].
    pub fn deadline(&self) -> Duration {
        self.transport.options.call_deadline
    }

    /// Returns the endpoints as they were configured.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.transport.route.configured().iter().map(String::as_str)
    }

    /// Returns the endpoints in use: those that [`ClientBuilder::auto_sync`] has found in the member list, followed by
    /// the remaining configured ones. Without auto-sync, this equals [`Client::endpoints`].
    pub fn active_endpoints(&self) -> Vec<String> {
        self.transport.active_endpoints()
    }

    /// Returns a client that shares these connections but sees only the keys under `prefix`.
    ///
    /// It adds the prefix to every key that it sends and strips it from every key that it receives, like etcd's
    /// `clientv3/namespace` package. This covers gets, puts, deletes, transactions, watches, key history, the keys
    /// listed by [`Client::lease_time_to_live`], locks and elections. An unbounded range stops at the end of the
    /// namespace. Calling `namespace` on the result appends to the prefix, and an empty prefix changes nothing.
    ///
    /// End the prefix with a separator such as `/`. Otherwise the namespace `app` would contain the keys of the
    /// namespace `apple`. A key equal to the prefix is outside the namespace, because it would map to the invalid empty
    /// key.
    ///
    /// ```no_run
    /// # async fn tenant(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let staging = client.namespace("staging/");
    /// staging.put("config", "debug").await?;
    ///
    /// assert_eq!(staging.get("").prefix().await?.kvs[0].key, "config");
    /// assert_eq!(client.get("staging/config").await?.kvs[0].value, "debug");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Calls that are not confined
    ///
    /// A namespace is not a security boundary: use roles and permissions for that. Revisions and lease IDs are shared
    /// by all namespaces, and these calls still act on the whole cluster:
    ///
    /// * [`Client::lease_list`] lists every lease, and [`Client::lease_revoke`] deletes a lease's keys in every
    ///   namespace.
    /// * [`Client::compact`], [`Client::snapshot`] and [`Client::hash_kv`] cover all keys.
    /// * Role permissions, [`Client::top`] and [`Client::follow`] take and return full keys.
    /// * All other user, role, membership and maintenance calls ignore the namespace.
    #[must_use]
    #[doc(alias = "prefix")]
    pub fn namespace(&self, prefix: impl IntoBytes) -> Self {
        Self {
            namespace: Namespace::nested(self.namespace.as_ref(), &prefix.into_shared()),
            ..self.clone()
        }
    }

    /// Adds the namespace's prefix, if any, to the keys of `request`. In a namespace, an empty key is an error.
    pub(crate) fn add_prefix(&self, request: &mut impl AddPrefix) -> Result<(), Error> {
        match &self.namespace {
            Some(namespace) => request.add_prefix(namespace),
            None => Ok(()),
        }
    }

    /// Strips the namespace's prefix, if any, from the keys of `response`.
    pub(crate) fn strip_prefix<R: StripPrefix>(&self, mut response: R) -> R {
        if let Some(namespace) = &self.namespace {
            response.strip_prefix(namespace);
        }
        response
    }

    /// Sends a call that is safe to repeat. See [`retry::read`].
    pub(crate) fn read<T, C, F>(&self, call: C) -> impl Future<Output = Result<T, Error>>
    where
        C: Fn(Arc<Endpoint>, Attempt) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        retry::read(&self.transport, Read::Other, call)
    }

    /// Sends a call that must not be executed twice. See [`retry::write`].
    pub(crate) fn write<T, C, F>(&self, call: C) -> impl Future<Output = Result<T, Error>>
    where
        C: Fn(Arc<Endpoint>, Attempt) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        retry::write(&self.transport, call)
    }
}
