//! Reads the headers of a layer's members.
//!
//! The tar crate splits PAX records at newlines, which the values of extended attributes may contain. It then loses the
//! records that follow, or takes a part of a value for one. So it parses only the basic headers here.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use tar::{Archive, EntryType, Header};

const BLOCK_BYTES: u64 = 512;
/// The limit of Go's `archive/tar`.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

/// A member of a tar archive, with its extended headers applied.
pub(crate) struct Member {
    pub(crate) header: Header,
    pub(crate) path: Vec<u8>,
    pub(crate) link_target: Vec<u8>,
    pub(crate) records: PaxRecords,
    /// The position of the contents.
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

type PaxRecords = BTreeMap<String, Vec<u8>>;

/// The headers that describe the next member.
#[derive(Default, PartialEq)]
struct Extensions {
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
    records: PaxRecords,
}

impl Member {
    /// Reads the member at the current position, and skips its contents. Returns `None` at the end of the archive.
    pub(crate) fn read(archive: &mut (impl Read + Seek)) -> io::Result<Option<Self>> {
        let mut extensions = Extensions::default();
        while let Some(header) = read_header(archive)? {
            let offset = archive.stream_position()?;
            let size = header.entry_size()?;

            match header.entry_type() {
                EntryType::GNULongName => extensions.long_name = Some(read_name(archive, size)?),
                EntryType::GNULongLink => extensions.long_link = Some(read_name(archive, size)?),
                EntryType::XHeader => extensions.records = parse_records(&read_extension(archive, size)?)?,
                EntryType::XGlobalHeader if extensions == Extensions::default() => {}
                _ => {
                    let member = extensions.apply(header, offset)?;
                    skip_contents(archive, offset, member.size)?;
                    return Ok(Some(member));
                }
            }

            skip_contents(archive, offset, size)?;
        }

        if extensions == Extensions::default() { Ok(None) } else { Err(invalid("the layer is truncated")) }
    }
}

impl Extensions {
    fn apply(self, mut header: Header, offset: u64) -> io::Result<Member> {
        if let Some(uid) = self.number("uid")? {
            header.set_uid(uid);
        }
        if let Some(gid) = self.number("gid")? {
            header.set_gid(gid);
        }
        let size = self.number("size")?.unwrap_or(header.entry_size()?);

        let path = self.long_name.as_deref().or(self.value("path"));
        let path = path.unwrap_or(&header.path_bytes()).to_vec();

        let link_target = self.long_link.as_deref().or(self.value("linkpath"));
        let link_target = link_target.unwrap_or(&header.link_name_bytes().unwrap_or_default()).to_vec();

        Ok(Member { header, path, link_target, records: self.records, offset, size })
    }

    /// An empty value leaves the basic header's field in force.
    fn value(&self, key: &str) -> Option<&[u8]> {
        self.records.get(key).map(Vec::as_slice).filter(|value| !value.is_empty())
    }

    fn number(&self, key: &str) -> io::Result<Option<u64>> {
        let Some(value) = self.value(key) else { return Ok(None) };
        String::from_utf8_lossy(value).parse().map(Some).map_err(|_| invalid("invalid number in a PAX record"))
    }
}

pub(crate) fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn read_header(archive: &mut impl Read) -> io::Result<Option<Header>> {
    let mut rest = Archive::new(archive);
    let first = rest.entries()?.raw(true).next().transpose()?;
    Ok(first.map(|entry| entry.header().clone()))
}

fn read_extension(archive: &mut impl Read, size: u64) -> io::Result<Vec<u8>> {
    if size > MAX_EXTENSION_BYTES {
        return Err(invalid("oversized header"));
    }

    let mut data = vec![0; size as usize];
    archive.read_exact(&mut data)?;
    Ok(data)
}

fn read_name(archive: &mut impl Read, size: u64) -> io::Result<Vec<u8>> {
    let mut name = read_extension(archive, size)?;
    name.pop_if(|last| *last == 0);
    Ok(name)
}

fn skip_contents(archive: &mut impl Seek, offset: u64, size: u64) -> io::Result<()> {
    let end = offset.saturating_add(size).checked_next_multiple_of(BLOCK_BYTES);
    let end = end.ok_or_else(|| invalid("invalid size"))?;
    archive.seek(SeekFrom::Start(end)).map(drop)
}

/// Parses records of the form `LENGTH KEY=VALUE\n` (POSIX, "pax Extended Header"). As in Go, a key's last value wins.
fn parse_records(mut data: &[u8]) -> io::Result<PaxRecords> {
    let mut records = PaxRecords::new();
    while !data.is_empty() {
        data = parse_record(data, &mut records).ok_or_else(|| invalid("invalid PAX record"))?;
    }

    Ok(records)
}

/// Adds the first record to `records`, and returns the remaining data.
fn parse_record<'a>(data: &'a [u8], records: &mut PaxRecords) -> Option<&'a [u8]> {
    let space = data.iter().position(|byte| *byte == b' ')?;
    let length = str::from_utf8(&data[..space]).ok()?.parse().ok()?;

    let record = data.get(space + 1..length)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    if let Ok(key) = str::from_utf8(&record[..equals]) {
        records.insert(key.to_owned(), record[equals + 1..].to_vec());
    }

    data.get(length..)
}
