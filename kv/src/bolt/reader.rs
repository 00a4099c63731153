//! Reads an untrusted bbolt file. Corruption is reported as an error that gives its location. The time spent on a
//! corrupt file is bounded by the file's size.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use bytes::{Buf, Bytes};

use super::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES, VERSION, checksum,
};
use crate::engine::FileError;

/// Accepted page sizes, as powers of 2. bbolt uses the page size of its host.
const PAGE_BYTES_LOG2: std::ops::RangeInclusive<u32> = 9..=16;
/// Maximum tree depth, greater than that of any valid file.
const DEPTH_MAX: usize = 64;
/// Maximum number of buckets. etcd has fewer than 20. In a corrupt file, each of them can span the whole file.
const BUCKETS_MAX: usize = 64;

/// An open bbolt file.
#[derive(Debug)]
pub struct Reader {
    file: File,
    path: PathBuf,
    page_bytes: u64,
    pages: u64,
    /// Each bucket's name and its value in the root bucket. The value is the bucket header, followed by the inline page
    /// if there is one.
    buckets: Vec<(Bytes, Bytes)>,
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Reader {
    /// Opens a file whose first `bytes` bytes are a bbolt database.
    pub fn open(path: &Path, bytes: u64) -> Result<Self, FileError> {
        let file = File::open(path).map_err(|error| FileError::refused(path, "opening it", &error))?;
        let mut reader = Self {
            file,
            path: path.to_owned(),
            page_bytes: 0,
            pages: 0,
            buckets: Vec::new(),
        };
        let meta = reader.meta()?;
        reader.page_bytes = u64::from(meta.page_bytes);
        reader.pages = meta.pages;
        if meta.pages.checked_mul(reader.page_bytes).is_none_or(|end| end > bytes) {
            let text = format!(
                "the file is truncated: found {bytes} bytes, expected {} pages of {} bytes",
                meta.pages, meta.page_bytes
            );
            return Err(reader.damaged(&text));
        }
        let mut buckets = Vec::new();
        for row in reader.rows_below(Start::Page(meta.root), IS_BUCKET) {
            if buckets.len() == BUCKETS_MAX {
                return Err(reader.damaged(&format!("not a snapshot: it has more than {BUCKETS_MAX} buckets")));
            }
            buckets.push(row?);
        }
        reader.buckets = buckets;
        Ok(reader)
    }

    /// Returns the total size of all pages.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    /// Returns the bucket names, sorted.
    pub fn buckets(&self) -> impl Iterator<Item = &Bytes> {
        self.buckets.iter().map(|(name, _)| name)
    }

    /// Returns the records of a bucket in key order. A missing bucket is treated as empty.
    pub fn rows(&self, bucket: &[u8]) -> Rows<'_> {
        let found = self.buckets.iter().find(|(name, _)| name == bucket);
        let start = match found {
            None => Start::Missing,
            Some((_, value)) if value.len() < BUCKET_BYTES => Start::Inline(Bytes::new()),
            Some((_, value)) => match value.clone().get_u64_le() {
                0 => Start::Inline(value.slice(BUCKET_BYTES..)),
                page => Start::Page(page),
            },
        };
        self.rows_below(start, 0)
    }

    fn rows_below(&self, start: Start, flags: u32) -> Rows<'_> {
        Rows {
            reader: self,
            start: Some(start),
            nodes: Vec::new(),
            flags,
            last_key: Bytes::new(),
            pages_left: self.pages,
        }
    }

    fn damaged(&self, what: &str) -> FileError {
        FileError::Damaged(format!("{}: {what}", self.path.display()))
    }

    fn read(&self, at: u64, length: usize) -> Result<Bytes, FileError> {
        let mut bytes = vec![0; length];
        match self.file.read_exact_at(&mut bytes, at) {
            Ok(()) => Ok(bytes.into()),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.damaged("unexpected end of file")),
            Err(error) => Err(FileError::refused(&self.path, "reading it", &error)),
        }
    }

    /// Returns the valid meta page with the highest transaction ID. bbolt writes its two meta pages alternately, so a
    /// crash can leave one of them partly written.
    fn meta(&self) -> Result<Meta, FileError> {
        let first = self.meta_at(0)?;
        let sizes = match first {
            Some(first) => vec![first.page_bytes],
            None => PAGE_BYTES_LOG2.map(|log2| 1 << log2).collect(),
        };
        let mut found = first;
        for size in sizes {
            if let Some(second) = self.meta_at(u64::from(size))?
                && found.is_none_or(|first| first.transaction < second.transaction)
            {
                found = Some(second);
            }
        }
        found.ok_or_else(|| self.damaged("not a snapshot: it has no valid bbolt meta page"))
    }

    fn meta_at(&self, at: u64) -> Result<Option<Meta>, FileError> {
        let mut page = match self.read(at, HEADER_BYTES + META_BYTES) {
            Ok(page) => page.slice(HEADER_BYTES..),
            Err(FileError::Damaged(_)) => return Ok(None),
            Err(refused) => return Err(refused),
        };
        let sum = checksum(&page[..META_BYTES - 8]);
        let (magic, version, page_bytes, _) = (
            page.get_u32_le(),
            page.get_u32_le(),
            page.get_u32_le(),
            page.get_u32_le(),
        );
        let (root, _, _, pages, transaction) = (
            page.get_u64_le(),
            page.get_u64_le(),
            page.get_u64_le(),
            page.get_u64_le(),
            page.get_u64_le(),
        );
        let is_size = page_bytes.is_power_of_two() && PAGE_BYTES_LOG2.contains(&page_bytes.ilog2());
        let is_valid = magic == MAGIC && version == VERSION && page.get_u64_le() == sum && is_size;
        Ok(is_valid.then_some(Meta {
            page_bytes,
            root,
            pages,
            transaction,
        }))
    }

    fn node(&self, id: u64) -> Result<Node, FileError> {
        let damaged = |what: &str| self.damaged(&format!("page {id} is damaged: {what}"));
        if id >= self.pages {
            return Err(damaged("it lies beyond the end of the file"));
        }
        let start = id * self.page_bytes;
        let first = self.read(start, self.page_bytes as usize)?;
        let mut header = first.clone();
        let (own, flags, count, overflow) = (
            header.get_u64_le(),
            header.get_u16_le(),
            header.get_u16_le(),
            header.get_u32_le(),
        );
        let end = (id + 1)
            .checked_add(u64::from(overflow))
            .filter(|end| *end <= self.pages);
        let Some(end) = end else {
            return Err(damaged("it extends beyond the end of the file"));
        };
        if own != id || flags & META != 0 {
            return Err(damaged("its header has the wrong ID or type"));
        }
        let bytes = ((end - id) * self.page_bytes) as usize;
        let elements_end = HEADER_BYTES + usize::from(count) * ELEMENT_BYTES;
        if elements_end > bytes {
            return Err(damaged("its element count is too large"));
        }
        // Read only the bytes that the elements use. The size in the header is untrusted and may be much larger.
        let node = |page| Node::new(page, flags, count);
        let first = if elements_end <= first.len() {
            first
        } else {
            self.read(start, elements_end)?
        };
        let needed = node(first.clone())
            .data_end()
            .ok_or_else(|| damaged("it is neither a leaf nor a branch"))?;
        if needed > bytes {
            return Err(damaged("an element extends beyond the page"));
        }
        let page = if needed <= first.len() {
            first
        } else {
            self.read(start, needed)?
        };
        Ok(node(page))
    }
}

/// Location of a bucket's root node.
enum Start {
    Missing,
    Page(u64),
    /// An inline bucket, whose only page is stored at the end of its element's value.
    Inline(Bytes),
}

/// A page and its overflow pages.
struct Node {
    page: Bytes,
    flags: u16,
    count: usize,
    next: usize,
}

struct Element {
    flags: u32,
    key: std::ops::Range<usize>,
    value_end: usize,
    /// The child page, for a branch element.
    page: u64,
}

impl Node {
    fn new(page: Bytes, flags: u16, count: u16) -> Self {
        Self {
            page,
            flags,
            count: usize::from(count),
            next: 0,
        }
    }

    /// Returns the element at `index`. Returns `None` if the element lies outside the page, or if the page is neither a
    /// leaf nor a branch.
    fn element(&self, index: usize) -> Option<Element> {
        let start = HEADER_BYTES + index * ELEMENT_BYTES;
        let mut element = self.page.get(start..start + ELEMENT_BYTES)?;
        let is_leaf = self.flags == LEAF;
        let flags = if is_leaf { element.get_u32_le() } else { 0 };
        let key_start = start + element.get_u32_le() as usize;
        let key_end = key_start + element.get_u32_le() as usize;
        let (value_bytes, page) = match self.flags {
            LEAF => (element.get_u32_le() as usize, 0),
            BRANCH => (0, element.get_u64_le()),
            _ => return None,
        };
        Some(Element {
            flags,
            key: key_start..key_end,
            value_end: key_end + value_bytes,
            page,
        })
    }

    /// Returns the number of bytes that the node needs, or `None` if it is malformed. Elements that overlap count
    /// separately, so that the records of a page are never larger than the page.
    fn data_end(&self) -> Option<usize> {
        if ![LEAF, BRANCH].contains(&self.flags) {
            return None;
        }
        let (mut last, mut total) = (0, HEADER_BYTES);
        for index in 0..self.count {
            let element = self.element(index)?;
            last = last.max(element.value_end);
            total += ELEMENT_BYTES + element.value_end - element.key.start;
        }
        Some(last.max(total))
    }
}

/// An iterator over a bucket's records in key order. It ends after the first error.
pub struct Rows<'a> {
    reader: &'a Reader,
    start: Option<Start>,
    /// The path from the root to the current node.
    nodes: Vec<Node>,
    /// The flags that every leaf element must have.
    flags: u32,
    /// The previous key. It starts empty, because bbolt allows no empty key.
    last_key: Bytes,
    /// Number of pages that may still be read. This limit prevents an endless loop if a corrupt tree has a cycle.
    pages_left: u64,
}

impl Rows<'_> {
    fn go_to(&mut self, page: u64) -> Result<(), FileError> {
        let node = self.reader.node(page)?;
        let pages = (node.page.len() as u64).div_ceil(self.reader.page_bytes);
        let left = self.pages_left.checked_sub(pages);
        let left = left.filter(|_| self.nodes.len() < DEPTH_MAX);
        self.pages_left = left.ok_or_else(|| self.reader.damaged("its page references form a cycle"))?;
        self.nodes.push(node);
        Ok(())
    }

    fn begin(&mut self, start: Start) -> Result<(), FileError> {
        match start {
            Start::Missing => Ok(()),
            Start::Page(page) => self.go_to(page),
            Start::Inline(page) => {
                let head = page.get(8..HEADER_BYTES);
                let node = head.map(|mut head| Node::new(page.clone(), head.get_u16_le(), head.get_u16_le()));
                let is_valid = |node: &Node| node.flags == LEAF && node.data_end().is_some_and(|end| end <= page.len());
                let node = node.filter(is_valid);
                let node = node.ok_or_else(|| self.reader.damaged("an inline bucket is damaged"))?;
                self.nodes.push(node);
                Ok(())
            }
        }
    }

    fn next_row(&mut self) -> Result<Option<(Bytes, Bytes)>, FileError> {
        if let Some(start) = self.start.take() {
            self.begin(start)?;
        }
        while let Some(node) = self.nodes.last_mut() {
            if node.next == node.count {
                self.nodes.pop();
                continue;
            }
            let element = node
                .element(node.next)
                .expect("elements are validated when their node is read");
            node.next += 1;
            if node.flags == BRANCH {
                self.go_to(element.page)?;
                continue;
            }
            let (key, value) = (
                node.page.slice(element.key.clone()),
                node.page.slice(element.key.end..element.value_end),
            );
            if key <= self.last_key || element.flags != self.flags {
                return Err(self.reader.damaged("its records are out of order"));
            }
            self.last_key = key.clone();
            return Ok(Some((key, value)));
        }
        Ok(None)
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<(Bytes, Bytes), FileError>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.next_row().transpose();
        if matches!(row, Some(Err(_))) {
            self.nodes.clear();
        }
        row
    }
}
