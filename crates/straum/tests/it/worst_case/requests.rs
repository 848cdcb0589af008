//! Derives the worst cases of a request from its schema.

use std::fmt;
use std::io::Write;

use bytes::{BufMut, Bytes};
use fastrand::Rng;
use kafka_protocol::messages::ApiKey;
use straum_broker::api::{ApiSpec, MAX_ELEMENTS_BYTES};
use straum_broker::limits::allotments::MAX_REQUEST_BYTES;
use straum_protocol::acl::Operation;
use straum_protocol::schema::{self, Field, FieldKind, RequestShape};

use super::fixture::{Fixture, Group, Topic, Transaction};
use super::hints::{guess, hints};

/// Just under the limit on a request's elements. The arrays after the grown array add a few.
const MAX_ELEMENTS: usize = schema::MAX_ELEMENTS as usize - 20;

/// The size above which a `Produce` is read in pieces, and the size of a piece, in bytes.
pub(super) const PIECE_BYTES: usize = 4_000_000;

/// How far a request stays below the limit on the memory of its elements, in bytes. It covers what
/// the broker adds for a small session.
const ELEMENTS_MARGIN_BYTES: usize = 50_000;

/// How often a request is shrunk toward the limits. Some requests cannot shrink.
const MAX_SHRINK_STEPS: usize = 10;

const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// The part of a made-up name that [`copies`] replaces.
const COPY: &str = "-zz-";

/// The size of the largest frame whose [`copies`] differ.
pub(super) const MAX_VARIED_BYTES: usize = 16 << 10;

/// What makes a request expensive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// One element in each array.
    Plain,
    /// One real element, many times.
    Repeated,
    /// One real element, many times, with fields that differ so that it looks like many.
    Disguised,
    /// Every real topic, partition, group or transactional id.
    Distinct,
    /// Distinct names of things that do not exist.
    MadeUp,
    /// Elements of zeros, empty strings and empty arrays.
    Empty,
    /// A null array, which often means "all", in each of many elements.
    Null,
    /// One string or byte field of the maximum size, with many distinct elements.
    Huge,
    /// The longest waits, the highest counts and all options, with many distinct elements.
    Extreme,
    /// Unknown tagged fields.
    Tagged,
    /// Bytes after the last field.
    Trailing,
    /// Large record batches, and batches of many records.
    Batches,
    /// Record batches that decompress to thousands of times their size.
    Bombs,
}

impl Shape {
    pub(super) const ALL: [Self; 13] = [
        Self::Plain,
        Self::Repeated,
        Self::Disguised,
        Self::Distinct,
        Self::MadeUp,
        Self::Empty,
        Self::Null,
        Self::Huge,
        Self::Extreme,
        Self::Tagged,
        Self::Trailing,
        Self::Batches,
        Self::Bombs,
    ];
}

/// Everything that determines a request, apart from the fixture.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) api: &'static ApiSpec,
    pub(super) version: i16,
    pub(super) shape: Shape,
    /// The array that the shape applies to, or the field for [`Shape::Huge`], in schema order.
    pub(super) target: usize,
    /// Arrays stop growing at this request size.
    pub(super) max_bytes: usize,
    /// Arrays stop growing at this many elements in total.
    pub(super) max_elements: usize,
    /// Selects among the hints. Seed 0 selects the usual values and the largest things.
    pub(super) seed: u64,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} v{} {:?}#{}", self.api.key, self.version, self.shape, self.target)
    }
}

/// Returns a case for every version of an API, shape, and target that the shape can apply to.
pub(super) fn cases(api: &'static ApiSpec) -> Vec<Case> {
    let mut cases = Vec::new();
    for version in api.min_advertised_version()..=*api.versions.end() {
        let max_bytes = 4_096;
        let max_elements = MAX_ELEMENTS;
        let plain =
            Case { api, version, shape: Shape::Plain, target: 0, max_bytes, max_elements, seed: 0 };
        let layout = Layout::new(&plain).0;
        for shape in Shape::ALL {
            let targets = match shape {
                Shape::Plain | Shape::Trailing => 1,
                Shape::Tagged => usize::from(version >= api.first_flexible_version),
                Shape::Huge => layout.strings,
                Shape::Extreme => layout.arrays.max(1),
                Shape::Batches | Shape::Bombs if !layout.has_records => 0,
                _ => layout.arrays,
            };
            cases.extend((0..targets).map(|target| Case { shape, target, ..plain }));
        }
    }
    cases
}

impl Case {
    /// Whether the request can delete or reconfigure the topics that it names.
    pub(super) fn harms_topics(&self) -> bool {
        !matches!(
            self.api.permissions.topic,
            None | Some(
                Operation::Read
                    | Operation::Write
                    | Operation::Describe
                    | Operation::DescribeConfigs
            )
        )
    }

    /// Whether the request can change the members or the offsets of a group that it names.
    fn harms_groups(&self) -> bool {
        self.api.permissions.group == Some(Operation::Read)
            || self.api.permissions.group.is_some_and(|operation| operation != Operation::Describe)
                && self.api.permissions.topic.is_some()
    }

    /// Whether the request can change the transaction that it names.
    pub(super) fn harms_transactions(&self) -> bool {
        self.api.permissions.transactional_id == Some(Operation::Write)
    }

    /// Shrinks the request until it is just within the broker's limits on a frame and on its
    /// elements, and encodes it.
    pub(super) fn shrink_to_limits(&mut self, fixture: &Fixture, max_batch_bytes: usize) -> Bytes {
        let is_produce = self.api.key == ApiKey::Produce;
        let max_frame_bytes = if is_produce { MAX_REQUEST_BYTES } else { max_batch_bytes };
        self.max_bytes = self.max_bytes.min(max_frame_bytes);
        for _ in 0..MAX_SHRINK_STEPS {
            let frame = self.encode(fixture);
            if frame.len() > max_frame_bytes {
                self.max_bytes = self.max_bytes.saturating_sub(frame.len() - max_frame_bytes);
                continue;
            }
            let is_read_whole = !is_produce || frame.len() <= PIECE_BYTES;
            let Some(shape) = self.measure(&frame).filter(|_| is_read_whole) else { return frame };
            let bytes = self.api.elements_bytes(shape);
            if bytes + ELEMENTS_MARGIN_BYTES <= MAX_ELEMENTS_BYTES {
                return frame;
            }
            self.max_elements =
                shape.elements * (MAX_ELEMENTS_BYTES - 2 * ELEMENTS_MARGIN_BYTES) / bytes;
        }
        self.encode(fixture)
    }

    /// Counts the elements of this case's frame as the broker does, unless the frame is malformed.
    fn measure(&self, frame: &[u8]) -> Option<RequestShape> {
        let ApiSpec { schema, first_flexible_version, .. } = *self.api;
        let request = &frame[4..];
        let header =
            schema::parse_header(request, |_, version| version >= first_flexible_version).ok()?;
        schema::validate(
            &request[header.size_bytes..],
            schema,
            self.version,
            first_flexible_version,
        )
        .ok()
    }

    /// Encodes the request as a length-prefixed frame.
    pub(super) fn encode(&self, fixture: &Fixture) -> Bytes {
        let (layout, fields) = Layout::new(self);
        let mut rng = layout.rng;
        let mut coin = || self.seed != 0 && rng.bool();
        let is_wide = coin();
        let is_varied = coin();
        let uses_ids = !coin();
        let is_largest = !coin();
        let mut encoder = Encoder {
            case: self,
            out: vec![0; 4],
            is_flexible: self.version >= self.api.first_flexible_version,
            topics: if self.harms_topics() { &fixture.spare_topics } else { &fixture.topics },
            groups: if self.harms_groups() { &fixture.spare_groups } else { &fixture.groups },
            transactions: if self.harms_transactions() {
                &fixture.spare_transactions
            } else {
                &fixture.transactions
            },
            records: match self.shape {
                Shape::Batches => rng.choice(&fixture.large_batches).unwrap(),
                Shape::Bombs => rng.choice(&fixture.bombs).unwrap(),
                _ => &fixture.small_batch,
            },
            grown: match self.shape {
                Shape::Plain | Shape::Tagged | Shape::Trailing | Shape::Null => None,
                Shape::Huge => Some(rng.usize(..=layout.arrays)),
                _ => Some(self.target),
            },
            is_repeated: match self.shape {
                Shape::Repeated | Shape::Empty => true,
                Shape::Null | Shape::Batches | Shape::Bombs => !is_varied,
                _ => false,
            },
            is_wide,
            uses_ids,
            first: if is_largest { 0 } else { rng.usize(..4) },
            group: if self.harms_groups() && self.seed != 0 { rng.usize(..1_000) } else { 0 },
            topic: 0,
            elements: 0,
        };
        encoder.put_header(is_varied);
        encoder.put_fields(&fields, 0, false);
        encoder.put_end(is_varied);
        let mut frame = encoder.out;
        let length = u32::try_from(frame.len() - 4).unwrap();
        frame[..4].copy_from_slice(&length.to_be_bytes());
        frame.into()
    }
}

/// Returns copies of a frame. Those of a small frame differ in their made-up names, so that each
/// creates new topics, groups or transactional ids.
pub(super) fn copies(frame: &Bytes) -> impl Iterator<Item = Bytes> {
    let searched = if frame.len() <= MAX_VARIED_BYTES { &frame[..] } else { &[] };
    let windows = searched.windows(COPY.len()).enumerate();
    let positions: Vec<_> = windows.filter(|(_, bytes)| *bytes == COPY.as_bytes()).collect();
    (0..=u16::MAX).map(move |number| {
        if positions.is_empty() || number == 0 {
            return frame.clone();
        }
        let mut copy = frame.to_vec();
        let number = format!("{number:04x}");
        for (position, _) in &positions {
            copy[*position..][..COPY.len()].copy_from_slice(number.as_bytes());
        }
        copy.into()
    })
}

/// A field of one version of a request, with the hint that the case has selected.
enum Node {
    Number {
        bytes: usize,
        hint: &'static str,
    },
    Text {
        id: usize,
        is_bytes: bool,
        hint: &'static str,
    },
    /// Nested arrays have the ids after `id` and before `end`.
    Array {
        id: usize,
        end: usize,
        is_struct: bool,
        element: Vec<Node>,
        mark: Option<char>,
    },
    Nullable(Vec<Node>),
}

impl Node {
    fn hint(&self) -> &'static str {
        match self {
            Self::Number { hint, .. } | Self::Text { hint, .. } => hint,
            Self::Array { .. } | Self::Nullable(_) => "",
        }
    }
}

/// Turns a schema into nodes, and counts what a shape can apply to.
struct Layout {
    case: Case,
    rng: Rng,
    hints: Option<std::str::SplitWhitespace<'static>>,
    arrays: usize,
    strings: usize,
    has_records: bool,
}

impl Layout {
    fn new(case: &Case) -> (Self, Vec<Node>) {
        let rng = Rng::with_seed(case.seed);
        let hints = hints(case.api.key).map(str::split_whitespace);
        let mut layout =
            Self { case: *case, rng, hints, arrays: 0, strings: 0, has_records: false };
        let nodes = layout.resolve(case.api.schema, true);
        let unused = layout.hints.as_mut().and_then(Iterator::next);
        assert_eq!(unused, None, "{:?} has more hints than fields", case.api.key);
        (layout, nodes)
    }

    fn resolve(&mut self, fields: &[Field], is_present: bool) -> Vec<Node> {
        let fields = fields.iter().filter(|field| !matches!(field.kind, FieldKind::Tagged { .. }));
        let nodes = fields.filter_map(|field| {
            let is_present = is_present && field.versions.contains(&self.case.version);
            let node = self.resolve_field(&field.kind, is_present);
            is_present.then_some(node)
        });
        nodes.collect()
    }

    fn resolve_field(&mut self, kind: &FieldKind, is_present: bool) -> Node {
        let id = self.arrays;
        let next_hint = self.hints.clone().and_then(|mut hints| hints.next());
        let mark = next_hint.and_then(|hint| hint.chars().next()).filter(|c| "?!".contains(*c));
        let element = match kind {
            FieldKind::Fixed(bytes) => {
                return Node::Number { bytes: *bytes, hint: self.select_hint(kind) };
            }
            FieldKind::String | FieldKind::Bytes => {
                let id = self.strings;
                let is_bytes = matches!(kind, FieldKind::Bytes);
                self.strings += usize::from(is_present);
                return Node::Text { id, is_bytes, hint: self.select_hint(kind) };
            }
            FieldKind::Tagged { .. } => unreachable!("they are optional, and left out"),
            FieldKind::NullableStruct(fields) => {
                return Node::Nullable(self.resolve(fields, is_present));
            }
            FieldKind::FixedArray(bytes) => {
                self.arrays += usize::from(is_present);
                vec![self.resolve_field(&FieldKind::Fixed(*bytes), is_present)]
            }
            FieldKind::StringArray => {
                self.arrays += usize::from(is_present);
                vec![self.resolve_field(&FieldKind::String, is_present)]
            }
            FieldKind::StructArray(fields) => {
                self.arrays += usize::from(is_present);
                let mut element = self.resolve(fields, is_present);
                if let Some(Node::Array { mark, .. }) = element.first_mut() {
                    *mark = None; // It is the outer array's.
                }
                element
            }
        };
        let is_struct = matches!(kind, FieldKind::StructArray(_));
        Node::Array { id, end: self.arrays, is_struct, element, mark }
    }

    fn select_hint(&mut self, kind: &FieldKind) -> &'static str {
        let hint = self.hints.as_mut().map_or(Some(guess(kind)), Iterator::next);
        let hint = hint.unwrap_or_else(|| panic!("{:?} lacks a hint", self.case.api.key));
        self.has_records |= hint.contains("$records");
        let alternatives: Vec<_> = hint.trim_start_matches(['?', '!']).split('|').collect();
        if self.case.shape == Shape::Extreme && (self.case.seed == 0 || self.rng.u8(..8) > 0) {
            alternatives[alternatives.len() - 1]
        } else if self.case.seed == 0 || self.rng.bool() {
            alternatives[0]
        } else {
            self.rng.choice(alternatives).unwrap()
        }
    }
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent choices")]
struct Encoder<'a> {
    case: &'a Case,
    out: Vec<u8>,
    is_flexible: bool,
    topics: &'a [Topic],
    groups: &'a [Group],
    transactions: &'a [Transaction],
    records: &'a [u8],
    /// The array that fills the request.
    grown: Option<usize>,
    /// Whether that array repeats its first element.
    is_repeated: bool,
    /// Whether the other arrays name all topics or partitions, rather than one.
    is_wide: bool,
    /// Whether to name a topic by id where the request offers both.
    uses_ids: bool,
    /// The index of the first topic, group and transaction to name.
    first: usize,
    /// Added to `first` for groups, so that cases do not all use up the same spare group.
    group: usize,
    /// The index of the topic that was named last.
    topic: usize,
    elements: usize,
}

impl Encoder<'_> {
    fn put_header(&mut self, has_unusual_client_id: bool) {
        let client_id = match (has_unusual_client_id, self.case.shape) {
            (false, _) => "hostile".to_owned(),
            (true, Shape::Huge) => "c".repeat(MAX_STRING_BYTES),
            (true, _) => format!("hostile-{}", self.case.seed),
        };
        self.out.put_i16(self.case.api.key as i16);
        self.out.put_i16(self.case.version);
        self.out.put_i32(0);
        self.out.put_i16(client_id.len().try_into().unwrap());
        self.out.put_slice(client_id.as_bytes());
        self.put_no_tags();
    }

    fn put_end(&mut self, has_many_tags: bool) {
        let room = self.room();
        if self.case.shape != Shape::Tagged {
            self.put_no_tags();
            if self.case.shape == Shape::Trailing {
                self.out.extend_from_slice(&vec![0; room]);
            }
            return;
        }
        let (count, bytes) =
            if has_many_tags { ((room / 4).min(self.case.max_elements), 0) } else { (1, room) };
        put_varint(count, &mut self.out);
        for tag in 100..100 + count {
            put_varint(tag, &mut self.out);
            put_varint(bytes, &mut self.out);
            self.out.extend_from_slice(&vec![0; bytes]);
        }
    }

    fn put_no_tags(&mut self) {
        if self.is_flexible {
            self.out.push(0);
        }
    }

    fn room(&self) -> usize {
        self.case.max_bytes.saturating_sub(self.out.len())
    }

    /// Encodes the element at `index` of an array, or the request itself.
    fn put_fields(&mut self, fields: &[Node], index: usize, is_empty: bool) {
        let has_name_and_id =
            matches!(fields, [a, b, ..] if a.hint() == "$topic" && b.hint() == "$topic");
        let is_disguised = self.case.shape == Shape::Disguised && self.elements > 0;
        let number = self.elements;
        let index = if is_disguised { 0 } else { index };
        for field in fields {
            match *field {
                Node::Number { bytes: 16, .. } if is_disguised && has_name_and_id => {
                    self.out.put_u128(number as u128);
                }
                Node::Text { id, is_bytes, hint: "null" | "empty" | "$name" } if is_disguised => {
                    self.put_text(id, is_bytes, "$name", number);
                }
                Node::Number { bytes, .. } if is_empty => self.out.put_bytes(0, bytes),
                Node::Text { is_bytes, .. } if is_empty => self.put_length(Some(0), is_bytes),
                Node::Array { .. } if is_empty => self.put_length(Some(0), true),
                Node::Number { bytes: 16, .. } if has_name_and_id && !self.uses_ids => {
                    self.out.put_bytes(0, 16);
                }
                Node::Text { hint: "$topic", .. }
                    if has_name_and_id && self.uses_ids && !is_disguised =>
                {
                    self.put_length(None, false);
                }
                Node::Number { bytes, hint } => self.put_number(bytes, hint, index),
                Node::Text { id, is_bytes, hint } => self.put_text(id, is_bytes, hint, index),
                Node::Array { id, end, is_struct, ref element, mark } => {
                    self.put_array(id..end, is_struct, element, mark);
                }
                Node::Nullable(ref fields) if self.uses_ids => {
                    self.out.push(1);
                    self.put_fields(fields, index, is_empty);
                    self.put_no_tags();
                }
                Node::Nullable(_) => self.out.push(0xFF),
            }
        }
    }

    fn put_array(
        &mut self,
        ids: std::ops::Range<usize>,
        is_struct: bool,
        element: &[Node],
        mark: Option<char>,
    ) {
        let Case { shape, target, max_elements, .. } = *self.case;
        if shape == Shape::Null && ids.start == target {
            return self.put_length(None, true);
        }
        let is_grown = self.grown == Some(ids.start)
            || shape == Shape::Null && ids.contains(&target) && self.elements == 0;
        let is_needed = is_grown || self.grown.is_some_and(|grown| ids.contains(&grown));
        if let Some(mark) = mark.filter(|_| !is_needed) {
            return self.put_length((mark == '?').then_some(0), true);
        }
        let population = match element.first().map_or("", Node::hint) {
            _ if is_grown
                && (self.is_repeated || matches!(shape, Shape::MadeUp | Shape::Disguised)) =>
            {
                None
            }
            "$topic" => Some(self.topics.len()),
            "$partition" => Some(self.topics[self.topic].partitions),
            "$group" => Some(self.groups.len()),
            "$transaction" => Some(self.transactions.len()),
            _ => None,
        };
        let wanted = match population {
            _ if is_grown => population.unwrap_or(usize::MAX),
            Some(population) if self.is_wide && self.grown.is_some() => population,
            _ => 1,
        };
        let start = self.out.len();
        let mut count = 0;
        while count < wanted {
            let bytes_before = self.out.len();
            let elements_before = self.elements;
            self.elements += 1;
            self.put_fields(element, count, is_grown && shape == Shape::Empty);
            if is_struct {
                self.put_no_tags();
            }
            count += 1;
            let fitting = (self.room() / (self.out.len() - bytes_before)).min(
                max_elements.saturating_sub(self.elements) / (self.elements - elements_before),
            );
            if is_grown && self.is_repeated {
                self.out.extend_from_slice(&self.out[start..].repeat(fitting));
                self.elements += fitting * (self.elements - elements_before);
                count += fitting;
                break;
            }
            if fitting == 0 {
                break;
            }
        }
        let elements = self.out.split_off(start);
        self.put_length(Some(count), true);
        self.out.extend_from_slice(&elements);
    }

    fn put_length(&mut self, length: Option<usize>, is_long: bool) {
        if self.is_flexible {
            put_varint(length.map_or(0, |length| length + 1), &mut self.out);
        } else {
            let length = length.map_or(-1, |length| i32::try_from(length).unwrap()).to_be_bytes();
            self.out.extend_from_slice(&length[if is_long { 0 } else { 2 }..]);
        }
    }

    fn put_number(&mut self, bytes: usize, hint: &str, index: usize) {
        let group = &self.groups[(self.first + self.group) % self.groups.len()];
        let transaction = &self.transactions[(self.first + index) % self.transactions.len()];
        let value: i128 = match hint {
            "$topic" if self.case.shape == Shape::MadeUp => index as i128 + 2,
            "$topic" => {
                self.topic = (self.first + index) % self.topics.len();
                self.topics[self.topic].id.as_u128().cast_signed()
            }
            "$partition" | "$index" => index as i128,
            "$generation" => group.generation.into(),
            "$producer" => transaction.producer_id.into(),
            "$epoch" => transaction.epoch.into(),
            "max" => i128::MAX >> (128 - 8 * bytes),
            _ => hint.parse().unwrap_or_else(|_| panic!("{}: {hint} is no number", self.case)),
        };
        self.out.extend_from_slice(&value.to_be_bytes()[16 - bytes..]);
    }

    fn put_text(&mut self, id: usize, is_bytes: bool, hint: &str, index: usize) {
        let Case { shape, target, seed, .. } = *self.case;
        let topics = self.topics;
        let groups = self.groups;
        let transactions = self.transactions;
        let group = &groups[(self.first + self.group + index) % groups.len()];
        let is_made_up = shape == Shape::MadeUp && self.elements > 0;
        let mut built = Vec::new();
        let text = match hint {
            _ if shape == Shape::Huge && id == target => {
                let shares = if self.is_wide { 16 } else { 1 };
                let bytes = if is_bytes { self.room() / shares } else { MAX_STRING_BYTES };
                built = b"h".repeat(bytes);
                write!(&mut built[..], "{seed:x}{COPY}{index}").ok();
                &built
            }
            "null" => return self.put_length(None, is_bytes),
            "empty" => &built,
            "$topic" if !is_made_up => {
                self.topic = (self.first + index) % topics.len();
                topics[self.topic].name.as_bytes()
            }
            "$group" if !is_made_up => group.id.as_bytes(),
            "$member" if !is_made_up => group.member_id.as_bytes(),
            "$transaction" if !is_made_up => {
                transactions[(self.first + index) % transactions.len()].id.as_bytes()
            }
            "$records" => self.records,
            "$4kB" => &[b'm'; 4_000],
            "$subscription" => {
                let count = if self.is_wide { topics.len() } else { 1 };
                built = super::fixture::subscription(&topics[..count], 0);
                &built
            }
            _ if hint.starts_with('$') => {
                write!(built, "m{:x}{COPY}{index:x}", seed & 0xFFFF).unwrap();
                &built
            }
            _ => hint.as_bytes(),
        };
        self.put_length(Some(text.len()), is_bytes);
        self.out.extend_from_slice(text);
    }
}

/// Appends an unsigned varint.
pub(super) fn put_varint(mut value: usize, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}
