//! A member's network address: a host and port, or a Unix socket.

use std::{
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use tokio::net::{TcpStream, UnixStream};
use tonic::codegen::http::uri::Authority;

#[derive(Clone, Debug)]
pub(crate) struct Address {
    /// Value of the HTTP/2 `:authority` header.
    authority: Authority,
    socket: Option<PathBuf>,
}

impl Address {
    /// Parses `unix:/path` or `unix:///path`, or the same with `unixs` for TLS. Returns the address and whether it uses
    /// TLS.
    pub fn socket(name: &str) -> Option<(Self, bool)> {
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

    /// Returns the name that the member's certificate must match. For a Unix socket this is the socket's file name, as
    /// in etcd.
    pub fn host(&self) -> String {
        let file = self.socket.as_deref().and_then(Path::file_name);
        match file {
            Some(name) => name.to_string_lossy().into_owned(),
            None => self.authority.host().trim_matches(['[', ']']).to_owned(),
        }
    }

    pub async fn connect(&self) -> io::Result<TcpStream> {
        if let Some(path) = &self.socket {
            // Both socket types use the same system calls for I/O, so a `TcpStream` can wrap this descriptor.
            let stream = UnixStream::connect(path).await?.into_std()?;
            return TcpStream::from_std(OwnedFd::from(stream).into());
        }
        let port = self.authority.port_u16().unwrap_or_default();
        let stream = TcpStream::connect((&*self.host(), port)).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

impl From<Authority> for Address {
    fn from(authority: Authority) -> Self {
        let socket = None;
        Self { authority, socket }
    }
}
