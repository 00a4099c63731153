//! The subset of HTTP/1.1 that an S3 client uses.

use std::{
    collections::BTreeMap,
    io::{self, BufRead},
};

use bytes::Bytes;
use url::Url;

/// A request without its body.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    /// The object's key. It is empty for a listing or a bulk delete.
    pub key: String,
    pub query: BTreeMap<String, String>,
    /// Headers by their lowercase names.
    pub headers: BTreeMap<String, String>,
}

impl Request {
    /// Returns true for a single or bulk delete.
    pub fn is_delete(&self) -> bool {
        self.method == "DELETE" || self.query.contains_key("delete")
    }

    /// Returns true for a listing.
    pub fn is_list(&self) -> bool {
        self.query.contains_key("list-type")
    }

    /// Reads a request and its body.
    pub(super) fn read(stream: &mut impl BufRead) -> io::Result<(Self, Bytes)> {
        let mut lines = stream.by_ref().lines();
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let [method, target, _] = first.split(' ').collect::<Vec<_>>()[..] else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let mut headers = BTreeMap::new();
        for line in lines {
            let line = line?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let mut body = vec![0; headers.get("content-length").map_or(0, |text| text.parse().unwrap())];
        stream.read_exact(&mut body)?;
        let url = Url::parse(&format!("http://localhost{target}")).map_err(io::Error::other)?;
        let request = Self {
            method: method.to_owned(),
            key: url.path().splitn(3, '/').nth(2).unwrap_or_default().to_owned(),
            query: url.query_pairs().into_owned().collect(),
            headers,
        };
        Ok((request, body.into()))
    }
}

pub struct Response {
    status: u16,
    headers: Vec<String>,
    pub body: Bytes,
}

impl Response {
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.into(),
        }
    }

    pub fn error(status: u16, code: &str) -> Self {
        Self::new(status, format!("<Error><Code>{code}</Code></Error>"))
    }

    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push(format!("{name}: {value}\r\n"));
        self
    }

    /// Returns the status line and the headers.
    pub fn head(&self) -> String {
        let (status, length, headers) = (self.status, self.body.len(), self.headers.concat());
        format!("HTTP/1.1 {status} Status\r\nContent-Length: {length}\r\n{headers}\r\n")
    }
}
