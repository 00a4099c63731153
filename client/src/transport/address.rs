//! A member's network address: a host and port, or a Unix socket.

use std::{
    io,
    net::SocketAddr,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use tokio::net::{TcpStream, UnixStream, lookup_host};
use tonic::codegen::http::{Uri, uri::Authority};

#[derive(Clone, Debug)]
pub(crate) struct Address {
    /// Value of the HTTP/2 `:authority` header.
    authority: Authority,
    socket: Option<PathBuf>,
}

impl Address {
    /// Parses an endpoint. Returns its address and whether it uses TLS, which `default_tls` decides if the endpoint has
    /// no scheme.
    pub fn parse(name: &str, default_tls: bool) -> Result<(Self, bool), String> {
        if let Some(socket) = Self::socket(name) {
            return Ok(socket);
        }
        let url = match default_tls {
            _ if name.contains("://") => name.to_owned(),
            true => format!("https://{name}"),
            false => format!("http://{name}"),
        };
        let uri: Uri = url.parse().map_err(|error| format!("{error}"))?;
        let is_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err("the scheme must be http or https".to_owned()),
        };
        let authority = uri.authority().ok_or("no host")?;
        if uri.port_u16().is_none() {
            return Err("no port".to_owned());
        }
        Ok((authority.clone().into(), is_tls))
    }

    /// Parses `unix:/path` or `unix:///path`, or the same with `unixs` for TLS. Returns the address and whether it uses
    /// TLS.
    fn socket(name: &str) -> Option<(Self, bool)> {
        let (scheme, rest) = name.split_once(':')?;
        let is_tls = match scheme {
            "unix" => false,
            "unixs" => true,
            _ => return None,
        };
        let path = rest.strip_prefix("//").unwrap_or(rest);
        let address = Self {
            authority: Authority::from_static("localhost"),
            socket: Some(path.into()),
        };
        (!path.is_empty()).then_some((address, is_tls))
    }

    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns a canonical form for comparing addresses that were spelled differently.
    pub fn key(&self) -> String {
        match &self.socket {
            Some(path) => format!("unix:{}", path.display()),
            None => self.authority.to_string(),
        }
    }

    /// Returns the name that the member's certificate must match. For a Unix socket this is the socket's file name
    /// without a port, as in etcd.
    pub fn host(&self) -> String {
        let host_of = |authority: &Authority| authority.host().trim_matches(['[', ']']).to_owned();
        let Some(name) = self.socket.as_deref().and_then(Path::file_name) else {
            return host_of(&self.authority);
        };
        let name = name.to_string_lossy();
        let with_port = name.parse().ok().filter(|name: &Authority| name.port().is_some());
        with_port.as_ref().map_or_else(|| name.to_string(), host_of)
    }

    /// Looks up the host. Only the resolver's own timeouts apply, because a lookup cannot be cancelled.
    pub async fn resolve(&self) -> io::Result<Vec<Target>> {
        if let Some(path) = &self.socket {
            return Ok(vec![Target::Unix(path.clone())]);
        }
        let port = self.authority.port_u16().unwrap_or_default();
        Ok(lookup_host((self.host(), port)).await?.map(Target::Tcp).collect())
    }
}

/// One of the sockets that an [`Address`] resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Target {
    pub async fn connect(&self) -> io::Result<TcpStream> {
        match self {
            Self::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok(stream)
            }
            Self::Unix(path) => {
                // Both socket types use the same system calls for I/O, so a `TcpStream` can wrap this descriptor.
                let stream = UnixStream::connect(path).await?.into_std()?;
                TcpStream::from_std(OwnedFd::from(stream).into())
            }
        }
    }
}

impl From<Authority> for Address {
    fn from(authority: Authority) -> Self {
        let socket = None;
        Self { authority, socket }
    }
}
