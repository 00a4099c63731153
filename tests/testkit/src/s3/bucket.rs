//! The S3 operations on one in-memory bucket. Keys must not need escaping in URLs or XML.

use std::{collections::BTreeMap, time::SystemTime};

use bytes::Bytes;

use super::wire::{Request, Response};

/// Maximum number of entries in one page of a listing, as in S3.
const PAGE_ENTRIES_MAX: usize = 1000;

/// The handling of a put with `If-None-Match: *`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConditionalPuts {
    /// Fails with 412 if the object exists.
    #[default]
    Honoured,
    /// Overwrites the object.
    Ignored,
    /// Always fails with this status and the code `NotImplemented`.
    Rejected(u16),
}

pub struct Object {
    pub data: Bytes,
    modified: SystemTime,
    e_tag: String,
}

#[derive(Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Object>,
    pub conditional_puts: ConditionalPuts,
    /// The parts of unfinished uploads, by upload ID and part number.
    uploads: BTreeMap<String, BTreeMap<u32, Bytes>>,
    last_id: u64,
}

impl Bucket {
    pub fn execute(&mut self, request: &Request, body: Bytes) -> Response {
        let key = &request.key;
        if let Some(id) = request.query.get("uploadId") {
            return self.continue_upload(request, id, body);
        }
        match request.method.as_str() {
            "GET" if request.is_list() => self.list(request),
            "GET" | "HEAD" => self.get(request),
            "PUT" => match (request.headers.contains_key("if-none-match"), self.conditional_puts) {
                (true, ConditionalPuts::Rejected(status)) => Response::error(status, "NotImplemented"),
                (true, ConditionalPuts::Honoured) if self.objects.contains_key(key) => {
                    Response::error(412, "PreconditionFailed")
                }
                _ => Response::new(200, "").with("ETag", &self.store(key, body)),
            },
            "POST" if request.is_delete() => {
                let text = String::from_utf8_lossy(&body);
                let keys = text.split("<Key>").filter_map(|rest| rest.split_once("</Key>"));
                let deleted = keys.map(|(key, _)| {
                    self.objects.remove(key);
                    format!("<Deleted><Key>{key}</Key></Deleted>")
                });
                xml("DeleteResult", &deleted.collect::<String>())
            }
            "POST" if request.query.contains_key("uploads") => {
                self.last_id += 1;
                self.uploads.insert(self.last_id.to_string(), BTreeMap::new());
                xml(
                    "InitiateMultipartUploadResult",
                    &format!("<UploadId>{}</UploadId>", self.last_id),
                )
            }
            "DELETE" => {
                self.objects.remove(key);
                Response::new(204, "")
            }
            _ => Response::error(405, "MethodNotAllowed"),
        }
    }

    /// Stores an object and returns its ETag.
    pub fn store(&mut self, key: &str, data: Bytes) -> String {
        self.last_id += 1;
        let e_tag = format!("\"{}\"", self.last_id);
        let object = Object {
            data,
            modified: SystemTime::now(),
            e_tag: e_tag.clone(),
        };
        self.objects.insert(key.to_owned(), object);
        e_tag
    }

    fn get(&self, request: &Request) -> Response {
        let Some(Object { data, modified, e_tag }) = self.objects.get(&request.key) else {
            return Response::error(404, "NoSuchKey");
        };
        let range = request.headers.get("range");
        let response = match range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) {
            None => Response::new(200, data.clone()),
            Some((first, last)) => {
                let first: usize = first.parse().unwrap();
                if first >= data.len() {
                    return Response::error(416, "InvalidRange");
                }
                let last = last.parse().unwrap_or(usize::MAX).min(data.len() - 1);
                let range = format!("bytes {first}-{last}/{}", data.len());
                Response::new(206, data.slice(first..=last)).with("Content-Range", &range)
            }
        };
        let modified = httpdate::fmt_http_date(*modified);
        response.with("ETag", e_tag).with("Last-Modified", &modified)
    }

    fn list(&self, request: &Request) -> Response {
        let parameter = |name: &str| request.query.get(name).map_or("", String::as_str);
        let prefix = parameter("prefix");
        let after = parameter("start-after").max(parameter("continuation-token"));
        let matching = self.objects.iter();
        let matching = matching.filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
        let mut entries: Vec<String> = Vec::new();
        let mut last = "";
        for (key, object) in matching {
            let entry = match key[prefix.len()..].split_once('/') {
                Some((name, _)) if parameter("delimiter") == "/" => {
                    format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
                }
                _ => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified></Contents>",
                    object.data.len(),
                    humantime::format_rfc3339_millis(object.modified)
                ),
            };
            if entries.last() != Some(&entry) {
                if entries.len() == PAGE_ENTRIES_MAX {
                    entries.push(format!("<NextContinuationToken>{last}</NextContinuationToken>"));
                    break;
                }
                entries.push(entry);
            }
            last = key;
        }
        // The client's XML parser needs elements of the same name to be adjacent. The sort is stable.
        entries.sort_by_key(|entry| !entry.starts_with("<Contents>"));
        xml("ListBucketResult", &entries.concat())
    }

    fn continue_upload(&mut self, request: &Request, id: &str, body: Bytes) -> Response {
        let Some(mut parts) = self.uploads.remove(id) else {
            return Response::error(404, "NoSuchUpload");
        };
        match request.method.as_str() {
            "PUT" => {
                parts.insert(request.query["partNumber"].parse().unwrap(), body);
                self.uploads.insert(id.to_owned(), parts);
                Response::new(200, "").with("ETag", "\"part\"")
            }
            "POST" => {
                let data = parts.into_values().collect::<Vec<_>>().concat();
                let e_tag = self.store(&request.key, data.into());
                xml("CompleteMultipartUploadResult", &format!("<ETag>{e_tag}</ETag>"))
            }
            _ => Response::new(204, ""),
        }
    }
}

fn xml(element: &str, content: &str) -> Response {
    Response::new(200, format!("<{element}>{content}</{element}>"))
}
