//! An HTTP/1.1 client that describes the headers and the chunks of a response.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::Value;

use super::{
    script::Request,
    shape::{Shape, kinds},
};

const PATIENCE: Duration = Duration::from_secs(30);

/// Calls an RPC of the JSON gateway. Returns the shape of the response, and its first message if it has one.
pub fn call(address: &str, path: &str, request: &Request) -> (Shape, Option<Value>) {
    let body: String = request.messages.iter().map(Value::to_string).collect();
    let token = request
        .token
        .as_ref()
        .map(|token| format!("Authorization: {token}\r\n"));
    let head = format!("POST {path} HTTP/1.1\r\n{}", token.unwrap_or_default());
    let (shape, body) = send(address, &head, &body, request.responses_max);
    let first = serde_json::Deserializer::from_slice(&body).into_iter().next();
    let first = first.map(Result::unwrap).filter(|_| shape["status"] == "200 OK");
    (shape, first)
}

/// Sends the request line and headers in `head` on a new connection. Reads up to `lines_max` lines of chunks.
pub fn send(address: &str, head: &str, body: &str, lines_max: Option<usize>) -> (Shape, Vec<u8>) {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!("{head}Host: {address}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).unwrap();

    let mut response = BufReader::new(socket);
    let status = read_line(&mut response);
    let mut shape = Shape::from([("status".into(), status["HTTP/1.1 ".len()..].into())]);
    let headers = read_fields(&mut response);
    let header = |wanted: &str| headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
    describe_fields(&mut shape, "header", &headers);
    if head.starts_with("HEAD") {
        return (shape, Vec::new());
    }
    if header("transfer-encoding").is_none() {
        let mut body = vec![0; header("content-length").map_or(0, |(_, length)| length.parse().unwrap())];
        response.read_exact(&mut body).unwrap();
        return (shape, body);
    }
    let mut chunks = Vec::new();
    let mut lines = 0;
    while lines_max.is_none_or(|count| lines < count) {
        let Some(chunk) = read_chunk(&mut response) else {
            describe_fields(&mut shape, "trailer", &read_fields(&mut response));
            break;
        };
        lines += chunk.split(|byte| *byte == b'\n').count() - 1;
        chunks.push(chunk);
    }
    shape.insert("chunks".into(), kinds(chunks.iter().map(|chunk| describe_chunk(chunk))));
    (shape, chunks.concat())
}

fn read_line(response: &mut impl BufRead) -> String {
    let mut line = String::new();
    response.read_line(&mut line).unwrap();
    line.strip_suffix("\r\n").expect("a complete line").to_owned()
}

fn read_fields(response: &mut impl BufRead) -> Vec<(String, String)> {
    let lines = std::iter::repeat_with(|| read_line(response)).take_while(|line| !line.is_empty());
    let split = |line: String| line.split_once(": ").map(|(name, value)| (name.into(), value.into()));
    lines.map(|line| split(line).expect("a field")).collect()
}

/// Returns the next chunk, or `None` for the last, empty one.
fn read_chunk(response: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut chunk = vec![0; usize::from_str_radix(&read_line(response), 16).unwrap()];
    if chunk.is_empty() {
        return None;
    }
    response.read_exact(&mut chunk).unwrap();
    assert_eq!(read_line(response), "", "the chunk is longer than its size");
    Some(chunk)
}

fn describe_fields(shape: &mut Shape, section: &str, fields: &[(String, String)]) {
    if fields.is_empty() {
        return;
    }
    for (name, value) in fields {
        let name = name.to_lowercase();
        let varies = ["content-length", "date"].contains(&name.as_str());
        shape.insert(format!("{section} {name}"), if varies { "set" } else { value }.into());
    }
    let spelling = |(name, _): &(String, String)| {
        let is_capitalized = name.split('-').all(|word| word.starts_with(char::is_uppercase));
        if is_capitalized { "capitalized" } else { "lowercase" }
    };
    shape.insert(format!("{section} names"), kinds(fields.iter().map(spelling)));
    // Only the headers that both servers always send have a comparable order.
    let names = fields.iter().map(|(name, _)| name.to_lowercase());
    let framing = ["content-length", "transfer-encoding"];
    let order = names.filter_map(|name| match name.as_str() {
        "date" => Some("date"),
        name => framing.contains(&name).then_some("framing"),
    });
    shape.insert(format!("{section} order"), order.collect::<Vec<_>>().join(" "));
}

fn describe_chunk(chunk: &[u8]) -> &'static str {
    let is_message = serde_json::from_slice::<Value>(chunk).is_ok_and(|value| value.is_object());
    match chunk {
        b"\n" => "newline",
        [.., b'\n'] if is_message => "message with newline",
        _ if is_message => "message",
        _ => "not one message",
    }
}
