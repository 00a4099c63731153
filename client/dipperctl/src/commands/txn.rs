//! `txn`: reads three blocks, each terminated by an empty line: the comparisons, the operations to run if all of them
//! hold, and the operations to run otherwise. The grammar is etcdctl's, including its quirks.
//!
//! ```text
//! mod("key1") > "0"
//!
//! put key1 "overwrote-key1"
//!
//! put key1 "created-key1"
//! put key2 "some extra key"
//! <empty line>
//! ```

use std::io::{BufRead, BufReader, Read, stdin};

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use dipper_client::{Compare, Comparison, Operand, etcdserverpb::request_op::Request};

use super::keys::{Del, Get, Put};
use crate::{
    args::{
        global::Global,
        parse::{parse_i64, words},
        syntax,
    },
    failure::Failure,
    output::{Format, go_format::unquoted, print_line},
    support::moved,
};

/// Size of the buffer in which input after the last block is noticed.
const READ_AHEAD_BYTES: usize = 4 << 20;

#[derive(Debug, Args)]
pub struct Txn {
    #[arg(hide = true)]
    args: Vec<String>,
    /// Input transaction in interactive mode
    #[arg(short, long)]
    interactive: bool,
}

impl Txn {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        if !self.args.is_empty() {
            return Err(Failure::arguments("txn command does not accept argument"));
        }
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        let client = global.client()?;
        let mut lines = Lines {
            input: BufReader::with_capacity(READ_AHEAD_BYTES, stdin().lock()),
            prompt: self.interactive,
        };
        let mut txn = client.txn();
        for line in lines.block("compares:")? {
            txn = txn.when(compare(&line)?);
        }
        for line in lines.block("success requests (get, put, del):")? {
            txn = txn.then(operation(&line)?);
        }
        for line in lines.block("failure requests (get, put, del):")? {
            txn = txn.or_else(operation(&line)?);
        }
        lines.check_nothing_follows()?;
        let request = txn.clone().into_request();
        global.check_request(&request)?;
        output.txn(&txn.send().await?)?;
        moved::print_left_out(&client, &ranges_of(request)).await;
        Ok(())
    }
}

/// Returns the ranges that the gets and deletes of `request` name.
fn ranges_of(request: proto::etcdserverpb::TxnRequest) -> Vec<proto::KeyRange> {
    let operations = request.success.into_iter().chain(request.failure);
    let ranges = operations.filter_map(|operation| match operation.request? {
        Request::RequestRange(get) => Some(proto::KeyRange::new(get.key, get.range_end)),
        Request::RequestDeleteRange(delete) => Some(proto::KeyRange::new(delete.key, delete.range_end)),
        Request::RequestPut(_) | Request::RequestTxn(_) => None,
    });
    ranges.collect()
}

struct Lines<I> {
    input: BufReader<I>,
    prompt: bool,
}

impl<I: Read> Lines<I> {
    /// Reads lines up to the next empty line. Fails if the input ends first.
    fn block(&mut self, prompt: &str) -> Result<Vec<String>, Failure> {
        if self.prompt {
            print_line(prompt)?;
        }
        let mut block = Vec::new();
        loop {
            let mut line = String::new();
            self.input.read_line(&mut line)?;
            if !line.ends_with('\n') {
                let name = prompt.split([':', '(']).next().unwrap_or(prompt).trim_end();
                return Err(Failure::input(format!(
                    "EOF\nThe {name} do not end with an empty line. Each of the 3 blocks needs one, with LF or CRLF line ends."
                )));
            }
            match line.trim_start_matches('\u{feff}').trim() {
                "" => return Ok(block),
                text => block.push(text.to_owned()),
            }
        }
    }

    /// Fails if more text has arrived. After an extra empty line, the success requests would run as failure requests.
    /// Does not wait for the end of the input, because a program may keep it open until it has the result.
    fn check_nothing_follows(&self) -> Result<(), Failure> {
        let rest = String::from_utf8_lossy(self.input.buffer());
        match rest.trim().lines().next() {
            Some(line) => Err(Failure::input(format!(
                "unexpected line after the failure requests: {line}\nNothing was sent. End each of the 3 blocks with exactly one empty line."
            ))),
            None => Ok(()),
        }
    }
}

/// Parses a comparison of the form `target("key") op "value"`.
fn compare(line: &str) -> Result<Compare, Failure> {
    let malformed = || Failure::input(format!("malformed comparison: {line}"));
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    // The key may contain parentheses too.
    let split = |(at, _): (usize, &str)| Some((unquoted(rest[..at].trim())?, &rest[at + 1..]));
    let (key, rest) = rest.match_indices(')').find_map(split).ok_or_else(malformed)?;
    let (op, value) = rest.trim_start().split_once(' ').ok_or_else(malformed)?;
    let value = unquoted(value.trim()).ok_or_else(malformed)?;
    let number = |radix| {
        let text = String::from_utf8_lossy(&value);
        parse_i64(&text, radix).map_err(|_| Failure::input(format!("invalid txn compare request: {line}")))
    };
    match target {
        "ver" | "version" => relate(Compare::version(key), op, number(10)?),
        "c" | "create" => relate(Compare::create_revision(key), op, number(10)?),
        "m" | "mod" => relate(Compare::mod_revision(key), op, number(10)?),
        "val" | "value" => relate(Compare::value(key), op, value),
        "lease" => relate(Compare::lease(key), op, number(16)?),
        _ => {
            return Err(Failure::input(format!(
                "malformed comparison: {line} (unknown target {target})"
            )));
        }
    }
    .ok_or_else(|| Failure::input(format!("invalid txn compare request: {line}")))
}

fn relate<V>(subject: Comparison<V>, op: &str, value: impl Operand<V>) -> Option<Compare> {
    Some(match op {
        "=" => subject.equal(value),
        "!=" => subject.not_equal(value),
        ">" => subject.greater(value),
        "<" => subject.less(value),
        _ => return None,
    })
}

/// A line of a request block: the arguments of put, get or del.
#[derive(Debug, Parser)]
#[command(disable_help_flag = true)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Debug, Subcommand)]
enum Operation {
    Put(Put),
    Get(Get),
    Del(Del),
}

fn operation(line: &str) -> Result<Request, Failure> {
    let words = words(line).ok_or_else(|| Failure::input(format!("invalid txn request: {line}")))?;
    if words.len() < 2 {
        return Err(Failure::input(format!("invalid txn compare request: {line}")));
    }
    let invalid = |_| Failure::input(format!("invalid txn request: {line}"));
    // Unlike on the command line, etcdctl takes no abbreviations here.
    let command = Line::command();
    if command.find_subcommand(&words[0]).is_none() {
        return Err(Failure::input(format!("invalid txn request: {line}")));
    }
    let matches = syntax::parse(command, ["txn".into()].into_iter().chain(words)).map_err(invalid)?;
    let parsed = Line::from_arg_matches(&matches).map_err(invalid)?;
    Ok(match parsed.operation {
        Operation::Put(put) => Request::RequestPut(put.request()?),
        Operation::Get(get) => Request::RequestRange(get.request()?),
        Operation::Del(del) => Request::RequestDeleteRange(del.request()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the blocks of `script`, separated by `|`, or the error's message.
    fn blocks(script: &str) -> String {
        let mut lines = Lines {
            input: BufReader::new(script.as_bytes()),
            prompt: false,
        };
        let mut read = || {
            let blocks = [
                lines.block("compares:")?,
                lines.block("successes:")?,
                lines.block("failures (put):")?,
            ];
            lines.check_nothing_follows()?;
            Ok(blocks.map(|block| block.join(",")).join("|"))
        };
        read().unwrap_or_else(|failure: Failure| failure.message)
    }

    #[test]
    fn script_is_read_as_it_was_meant_or_refused() {
        for (script, result) in [
            ("a\n\nb\n\nc\n\n", "a|b|c"),
            ("\u{feff}a\r\n\r\nb\r\n\r\nc\r\n\r\n\r\n", "a|b|c"),
            ("a\n\nb\n\nc\n", "EOF\nThe failures do not end"),
            ("a\r\rb\r\rc\r\r", "EOF\nThe compares do not end"),
            ("a\n\n\nb\n\nc\n\n", "unexpected line after the failure requests: c\n"),
        ] {
            assert!(blocks(script).starts_with(result), "{script:?}: {}", blocks(script));
        }
    }

    #[test]
    fn compared_key_may_contain_parentheses_and_quotes() {
        for (line, key) in [
            (r#"mod("report (1)") = "0""#, "report (1)"),
            (r#"mod("a\") = \"b") = "0""#, r#"a") = "b"#),
            (r#"mod(")") = "0""#, ")"),
        ] {
            assert_eq!(compare(line).unwrap(), Compare::mod_revision(key).equal(0));
        }
    }

    #[test]
    fn invalid_comparisons_fail_with_etcdctl_messages() {
        assert_eq!(
            compare("m(\"k\") > \"3\"").unwrap(),
            Compare::mod_revision("k").greater(3)
        );
        for (line, fault) in [
            ("bogus", "malformed comparison: bogus"),
            (
                "foo(\"a\") = \"1\"",
                "malformed comparison: foo(\"a\") = \"1\" (unknown target foo)",
            ),
            ("mod(\"a\") > \"x\"", "invalid txn compare request: mod(\"a\") > \"x\""),
        ] {
            assert_eq!(compare(line).unwrap_err().message, fault);
        }
    }
}
