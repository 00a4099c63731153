//! A minimal plaintext HTTP client that opens a new connection for each request.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether `url` accepts TCP connections.
pub fn connects(url: &str) -> bool {
    TcpStream::connect(url.trim_start_matches("http://")).is_ok()
}

/// An HTTP response.
pub struct Answer {
    pub status: u16,
    /// Headers, with lowercase names.
    pub headers: Vec<(String, String)>,
    pub lines: Vec<String>,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Sends a request and reads up to `lines` lines of the response body. Uses HTTP/1.0 to avoid chunked encoding.
pub fn ask(url: &str, method: &str, path: &str, headers: &str, body: &str, lines: usize) -> Answer {
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    let length = body.len();
    // Send the request in a single write. If etcd rejects a request and more of its bytes arrive afterwards, etcd
    // resets the connection.
    let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = BufReader::new(stream).lines().map(|line| line.unwrap());
    let status = answer
        .next()
        .unwrap()
        .split_whitespace()
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    let headers = answer.by_ref().take_while(|line| !line.is_empty()).map(|line| {
        let (name, value) = line.split_once(':').unwrap();
        (name.to_lowercase(), value.trim().to_owned())
    });
    let headers = headers.collect();
    Answer {
        status,
        headers,
        lines: answer.take(lines).collect(),
    }
}

/// Sends a GET on a new connection. Returns the status code and body.
pub fn http_get(address: &str, path: &str) -> std::io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let bad = || std::io::Error::other(format!("not HTTP: {answer:?}"));
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(bad)?;
    let code = head
        .split_whitespace()
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or_else(bad)?;
    Ok((code, body.to_owned()))
}
