//! The positions of the fields and chunks that the validator has parsed, for a reader that has no parser of its own.

use std::collections::VecDeque;
use std::ops::Range;

use crate::chunk::ChunkSizeLine;
use crate::head::{Framing, HeadSummary};
use crate::line::Field;

/// Enough for most heads, including the fields that the supervisor adds.
const INITIAL_FIELDS: usize = 24;

/// The structure of the released bytes that the reader has not consumed yet, in wire order.
#[derive(Debug, Clone, Default)]
pub(crate) struct MessageIndex {
    pub(crate) heads: VecDeque<IndexedHead>,
    pub(crate) chunks: VecDeque<ChunkSizeLine>,
    pub(crate) trailers: VecDeque<Section>,
    /// The start line and the fields of the section that is being parsed.
    start_line: Range<usize>,
    fields: Vec<FieldSpan>,
}

#[derive(Debug, Clone)]
pub(crate) struct IndexedHead {
    /// Without its CRLF.
    pub(crate) start_line: Range<usize>,
    pub(crate) section: Section,
    pub(crate) framing: Framing,
    pub(crate) summary: HeadSummary,
}

/// A head or a trailer section.
#[derive(Debug, Clone)]
pub(crate) struct Section {
    /// Length in bytes, including the empty line at the end.
    pub(crate) len: usize,
    pub(crate) fields: Vec<FieldSpan>,
}

/// The offsets of a field's name and trimmed value within its section.
#[derive(Debug, Clone)]
pub(crate) struct FieldSpan {
    pub(crate) name: Range<usize>,
    pub(crate) value: Range<usize>,
}

impl MessageIndex {
    pub(crate) fn set_start_line(&mut self, line: Range<usize>) {
        self.start_line = line;
    }

    /// Adds the field whose line starts at `offset`.
    #[inline]
    pub(crate) fn push_field(&mut self, offset: usize, field: &Field<'_>) {
        let name_end = offset + field.name.len();
        let line_end = name_end + ":".len() + field.value.len();
        let value_start = line_end - field.value.trim_ascii_start().len();
        let value_end = value_start + field.trimmed().len();

        if self.fields.is_empty() {
            self.fields = Vec::with_capacity(INITIAL_FIELDS);
        }
        self.fields.push(FieldSpan { name: offset..name_end, value: value_start..value_end });
    }

    pub(crate) fn finish_head(&mut self, len: usize, framing: Framing, summary: HeadSummary) {
        let section = self.finish_section(len);
        self.heads.push_back(IndexedHead { start_line: self.start_line.clone(), section, framing, summary });
    }

    pub(crate) fn finish_trailers(&mut self, len: usize) {
        let section = self.finish_section(len);
        self.trailers.push_back(section);
    }

    fn finish_section(&mut self, len: usize) -> Section {
        Section { len, fields: std::mem::take(&mut self.fields) }
    }
}
