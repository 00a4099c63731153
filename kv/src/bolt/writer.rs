//! Writes a bbolt file sequentially. The meta page at the start of the file must point to the root page at the end, so
//! the page count has to be known first. The caller therefore declares the size of each bucket, and the writer reserves
//! the worst-case number of pages. Unused pages stay free.
//!
//! A node is closed once it holds [`NODE_BYTES`], which spans many pages. This keeps two overheads small: the padding
//! after each node, and the branch nodes held in memory until their last leaf is written.

use std::io::{self, Write};

use super::{
    BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES, NO_FREELIST, PAGE_BYTES, VERSION,
    checksum,
};

const NODE_BYTES: usize = 64 << 10;
const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// An upper bound on the contents of a bucket.
#[derive(Clone, Copy, Debug, Default)]
pub struct Content {
    bytes: u64,
    key_bytes_max: u64,
}

impl Content {
    /// Adds a record with the given key and value lengths to the bound.
    pub fn add(&mut self, key_bytes: usize, value_bytes: usize) {
        self.bytes += (ELEMENT_BYTES + key_bytes + value_bytes) as u64;
        self.key_bytes_max = self.key_bytes_max.max(key_bytes as u64);
    }

    /// Returns the worst-case page count. On each level of the tree, every node except the last is full, and each node
    /// wastes less than a page.
    fn pages_max(self) -> u64 {
        let (header, page, node) = (HEADER_BYTES as u64, PAGE_BYTES as u64, NODE_BYTES as u64);
        let level = |bytes: u64, nodes: u64| (bytes + nodes * header) / page + nodes;
        let mut nodes = self.bytes / node + 1;
        let mut pages = level(self.bytes, nodes);
        while nodes > 1 {
            let bytes = nodes * (ELEMENT_BYTES as u64 + self.key_bytes_max);
            nodes = (bytes / node + 1).min(nodes.div_ceil(2));
            pages += level(bytes, nodes);
        }
        pages
    }
}

/// A sequential writer of a bbolt file.
pub struct Writer<W> {
    out: W,
    next_page: u64,
    pages: u64,
    root: Node,
}

impl<W: Write> Writer<W> {
    /// Returns the size of a file with these buckets.
    pub fn file_bytes(contents: &[Content]) -> u64 {
        Self::pages(contents) * PAGE_BYTES as u64
    }

    fn pages(contents: &[Content]) -> u64 {
        2 + contents.iter().map(|content| content.pages_max()).sum::<u64>() + 1
    }

    /// Starts a file whose buckets will have these contents.
    pub fn new(mut out: W, contents: &[Content]) -> io::Result<Self> {
        let pages = Self::pages(contents);
        for id in 0..2 {
            out.write_all(&meta_page(id, pages))?;
        }
        Ok(Self {
            out,
            next_page: 2,
            pages,
            root: Node::new(LEAF),
        })
    }

    /// Starts the next bucket. Buckets must be written in name order.
    pub fn bucket(&mut self, name: &'static str) -> Bucket<'_, W> {
        Bucket {
            writer: self,
            name,
            levels: vec![Node::new(LEAF)],
            last_key: Vec::new(),
        }
    }

    /// Writes the padding and the root page, and flushes the output.
    pub fn finish(mut self) -> io::Result<()> {
        assert!(
            self.next_page < self.pages,
            "the buckets took {} pages of {}",
            self.next_page,
            self.pages
        );
        while self.next_page < self.pages - 1 {
            self.out.write_all(&ZEROS)?;
            self.next_page += 1;
        }
        let root = std::mem::replace(&mut self.root, Node::new(LEAF));
        self.write(&root)?;
        assert!(
            self.next_page == self.pages,
            "the names of the buckets fit into one page"
        );
        self.out.flush()
    }

    /// Writes a node and returns the ID of its first page.
    fn write(&mut self, node: &Node) -> io::Result<u64> {
        let id = self.next_page;
        let bytes = HEADER_BYTES + node.bytes();
        let pages = bytes.div_ceil(PAGE_BYTES);
        let mut head = Vec::with_capacity(HEADER_BYTES + node.elements.len() * ELEMENT_BYTES);
        head.extend(id.to_le_bytes());
        head.extend(node.flags.to_le_bytes());
        let count = u16::try_from(node.elements.len()).expect("a node is closed before it has so many elements");
        head.extend(count.to_le_bytes());
        head.extend(((pages - 1) as u32).to_le_bytes());
        let mut offset = node.elements.len() * ELEMENT_BYTES;
        for element in &node.elements {
            let (key_bytes, value_bytes) = (element.key_bytes as u32, element.value_bytes as u32);
            if node.flags == LEAF {
                for number in [element.flags, offset as u32, key_bytes, value_bytes] {
                    head.extend(number.to_le_bytes());
                }
            } else {
                head.extend((offset as u32).to_le_bytes());
                head.extend(key_bytes.to_le_bytes());
                head.extend(element.page.to_le_bytes());
            }
            offset = offset + element.key_bytes + element.value_bytes - ELEMENT_BYTES;
        }
        self.out.write_all(&head)?;
        self.out.write_all(&node.data)?;
        self.out.write_all(&ZEROS[..pages * PAGE_BYTES - bytes])?;
        self.next_page += pages as u64;
        Ok(id)
    }
}

fn meta_page(id: u64, pages: u64) -> Vec<u8> {
    let mut page = Vec::with_capacity(PAGE_BYTES);
    page.extend(id.to_le_bytes());
    page.extend(META.to_le_bytes());
    page.resize(HEADER_BYTES, 0);
    for number in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
        page.extend(number.to_le_bytes());
    }
    // Root page, root sequence, freelist page, page count and transaction ID.
    for number in [pages - 1, 0, NO_FREELIST, pages, id] {
        page.extend(number.to_le_bytes());
    }
    let sum = checksum(&page[HEADER_BYTES..]);
    page.extend(sum.to_le_bytes());
    debug_assert_eq!(page.len(), HEADER_BYTES + META_BYTES);
    page.resize(PAGE_BYTES, 0);
    page
}

/// A node under construction, which will occupy one or more consecutive pages.
struct Node {
    flags: u16,
    elements: Vec<Element>,
    data: Vec<u8>,
}

struct Element {
    flags: u32,
    key_bytes: usize,
    value_bytes: usize,
    page: u64,
}

impl Node {
    fn new(flags: u16) -> Self {
        Self {
            flags,
            elements: Vec::new(),
            data: Vec::new(),
        }
    }

    fn bytes(&self) -> usize {
        self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    fn is_full(&self) -> bool {
        // A branch needs at least 2 children, or the tree would never narrow to a root.
        self.bytes() >= NODE_BYTES && (self.flags == LEAF || self.elements.len() > 1)
    }

    fn add(&mut self, key: &[u8], page: u64, flags: u32, value: impl FnOnce(&mut Vec<u8>)) {
        self.data.extend_from_slice(key);
        let start = self.data.len();
        value(&mut self.data);
        self.elements.push(Element {
            flags,
            key_bytes: key.len(),
            value_bytes: self.data.len() - start,
            page,
        });
    }

    fn first_key(&self) -> Vec<u8> {
        let length = self.elements.first().map_or(0, |first| first.key_bytes);
        self.data[..length].to_vec()
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
    }
}

/// A bucket that is being written.
pub struct Bucket<'a, W> {
    writer: &'a mut Writer<W>,
    name: &'static str,
    /// The open node of each level, leaves first.
    levels: Vec<Node>,
    last_key: Vec<u8>,
}

impl<W: Write> Bucket<'_, W> {
    /// Adds a record. Keys must be strictly increasing.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_with(key, |row| row.extend_from_slice(value))
    }

    /// Adds a record like [`Self::put`]. The `value` callback appends the value directly to the node's buffer.
    pub fn put_with(&mut self, key: &[u8], value: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        assert!(key > &self.last_key[..], "the keys of {} are in order", self.name);
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        if self.levels[0].is_full() {
            self.close(0)?;
        }
        self.levels[0].add(key, 0, 0, value);
        Ok(())
    }

    /// Writes the open node of `level` and adds it to its parent.
    fn close(&mut self, level: usize) -> io::Result<()> {
        let (key, page) = self.write(level)?;
        if self.levels.len() == level + 1 {
            self.levels.push(Node::new(BRANCH));
        }
        if self.levels[level + 1].is_full() {
            self.close(level + 1)?;
        }
        self.levels[level + 1].add(&key, page, 0, |_| {});
        Ok(())
    }

    fn write(&mut self, level: usize) -> io::Result<(Vec<u8>, u64)> {
        let page = self.writer.write(&self.levels[level])?;
        let key = self.levels[level].first_key();
        self.levels[level].clear();
        Ok((key, page))
    }

    /// Writes all open nodes, leaves first, and adds the bucket to the root page.
    pub fn end(mut self) -> io::Result<()> {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.close(level)?;
            level += 1;
        }
        let (_, page) = self.write(level)?;
        self.writer.root.add(self.name.as_bytes(), 0, IS_BUCKET, |value| {
            value.extend(page.to_le_bytes());
            value.extend(0_u64.to_le_bytes());
        });
        Ok(())
    }
}
