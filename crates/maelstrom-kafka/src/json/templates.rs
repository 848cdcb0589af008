//! A parser that caches the shape of lines as templates, because clients send the same few shapes
//! repeatedly. It never caches values, so the result does not depend on earlier lines.
//!
//! Two lines with identical text between their values have the same fields in the same order,
//! because replacing one JSON value with another preserves the surrounding structure. That text is
//! therefore parsed once per shape, and only compared afterwards.

use super::fields::{self, Field, FieldValues, ScannedField};
use super::plain::PlainJsonScanner;

/// The maximum number of templates. If all clients use the same implementation, there is one
/// template per request type.
const MAX_TEMPLATES: usize = 8;

/// The cache is cleared after this many misses while it is full.
const MAX_MISSES: usize = 1000;

/// The maximum total size of the text between the values of a template, in bytes.
const MAX_TEMPLATE_BYTES: usize = 1024;

/// A line parser with a template cache.
#[derive(Debug, Default)]
pub(crate) struct LineParser {
    /// The roots of the prefix tree of templates.
    roots: Vec<TemplateBranch>,
    template_count: usize,
    /// The number of lines that were not cached because the cache was full.
    misses: usize,
}

/// The literal text between two values of a template.
#[derive(Debug)]
struct TemplateBranch {
    text: Box<[u8]>,
    /// `None` if the line ends here.
    value: Option<TemplateSlot>,
}

/// A placeholder for a value in a template.
#[derive(Debug)]
struct TemplateSlot {
    /// `None` if the field is ignored. Invariant: no field appears twice in a template.
    field: Option<Field>,
    next: Vec<TemplateBranch>,
}

impl LineParser {
    /// Parses a line without its newline into `fields`, which must be empty.
    ///
    /// # Errors
    /// A description of why the line is invalid.
    pub(crate) fn parse<'a>(
        &mut self,
        line: &'a [u8],
        fields: &mut FieldValues<'a>,
    ) -> Result<(), String> {
        debug_assert_eq!(*fields, FieldValues::default());
        let Some(text) = PlainJsonScanner::new(line) else {
            *fields = fields::parse_with_serde(line)?;
            return Ok(());
        };
        if self.match_template(text, fields).is_none() {
            *fields = match self.scan_and_cache(line, text) {
                Some(scanned) => scanned,
                None => fields::parse_with_serde(line)?,
            };
        }
        Ok(())
    }

    /// Parses a line that matches a cached template.
    fn match_template<'a>(
        &self,
        mut text: PlainJsonScanner<'a>,
        fields: &mut FieldValues<'a>,
    ) -> Option<()> {
        let mut branches = &self.roots;
        loop {
            let fits = |branch: &&TemplateBranch| text.starts_with(&branch.text);
            let branch = branches.iter().find(fits)?;
            let rest = text.skip_bytes(branch.text.len())?;
            let Some(TemplateSlot { field, next }) = &branch.value else {
                return rest.expect_end();
            };
            let (value, rest) = rest.scan_value()?;
            let was_unset = fields.set(*field, value);
            debug_assert!(was_unset, "a template contains {field:?} twice");
            text = rest;
            branches = next;
        }
    }

    /// Parses a plain line that matches no template, and caches its template.
    #[cold]
    fn scan_and_cache<'a>(
        &mut self,
        line: &'a [u8],
        text: PlainJsonScanner<'a>,
    ) -> Option<FieldValues<'a>> {
        let scanned = fields::scan_fields(text)?;
        let mut fields = FieldValues::default();
        for ScannedField { field, value, .. } in &scanned {
            fields.set(*field, value);
        }
        let value_bytes: usize = scanned.iter().map(|field| field.value.len()).sum();
        if line.len() - value_bytes <= MAX_TEMPLATE_BYTES {
            self.insert_template(line, scanned);
        }
        Some(fields)
    }

    fn insert_template(&mut self, line: &[u8], scanned: Vec<ScannedField<'_>>) {
        debug_assert!(self.template_count <= MAX_TEMPLATES);
        if self.template_count == MAX_TEMPLATES {
            if self.misses < MAX_MISSES {
                self.misses += 1;
                return;
            }
            *self = Self::default();
        }
        self.template_count += 1;

        let mut branches = &mut self.roots;
        let mut text_start = 0;
        for ScannedField { field, value, start } in scanned {
            let branch = get_or_insert_branch(branches, &line[text_start..start]);
            let slot = branch.value.get_or_insert(TemplateSlot { field, next: Vec::new() });
            branches = &mut slot.next;
            text_start = start + value.len();
        }
        get_or_insert_branch(branches, &line[text_start..]);
    }
}

/// Returns the branch with this text, inserting it if necessary.
fn get_or_insert_branch<'b>(
    branches: &'b mut Vec<TemplateBranch>,
    text: &[u8],
) -> &'b mut TemplateBranch {
    let existing = branches.iter().position(|branch| *branch.text == *text);
    let index = existing.unwrap_or_else(|| {
        branches.push(TemplateBranch { text: text.into(), value: None });
        branches.len() - 1
    });
    &mut branches[index]
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: [&str; 4] = [
        r#"{"id":7,"src":"c1","dest":"n0","body":{"type":"send","key":"k1","msg":[1,"a"],"msg_id":4}}"#,
        r#"{"src":"c1","body":{"msg_id":-10,"offsets":{"k1":0,"é":12},"x":{"y":[]},"type":"poll"}}"#,
        r#"{"src":"c1","body":{"msg_id":-10,"offsets":{},"x":"offsets","y":17}}"#,
        r#"{"body":{},"src":""}"#,
    ];

    fn parse_line<'a>(parser: &mut LineParser, line: &'a str) -> Result<FieldValues<'a>, String> {
        let mut fields = FieldValues::default();
        parser.parse(line.as_bytes(), &mut fields).map(|()| fields)
    }

    fn primed_parser() -> LineParser {
        let mut parser = LineParser::default();
        for line in LINES {
            parse_line(&mut parser, line).unwrap();
        }
        assert_eq!(parser.template_count, LINES.len());
        parser
    }

    /// Returns variants of `line` in which one byte is deleted or replaced by one or more others.
    fn single_byte_mutations(line: &str) -> Vec<String> {
        const REPLACEMENTS: [&str; 18] = [
            "", "\"", "\\", "{", "}", "[", "]", ":", ",", "-", ".", "0", "e", " ", "\n", "\"b",
            "\"\"", "{}",
        ];
        let edits_at = |index| REPLACEMENTS.map(|replacement| (index, replacement));
        let splice = |(index, replacement): (usize, &str)| {
            let mut mutated = line.as_bytes().to_vec();
            mutated.splice(index..=index, replacement.bytes());
            String::from_utf8(mutated).ok()
        };
        (0..line.len()).flat_map(edits_at).filter_map(splice).collect()
    }

    /// Whenever the scanner or a template accepts a line, the result matches that of `serde_json`.
    #[test]
    fn result_matches_serde_regardless_of_cache_state() {
        let mut parser = primed_parser();
        let mut scanned = 0;
        for mutated in LINES.iter().flat_map(|line| single_byte_mutations(line)) {
            let parsed = fields::parse_with_serde(mutated.as_bytes());
            assert_eq!(parse_line(&mut LineParser::default(), &mutated), parsed, "{mutated}");
            assert_eq!(parse_line(&mut primed_parser(), &mutated), parsed, "{mutated}");
            assert_eq!(parse_line(&mut parser, &mutated), parsed, "{mutated}");
            let scanned_fields =
                PlainJsonScanner::new(mutated.as_bytes()).and_then(fields::scan_fields);
            scanned += usize::from(scanned_fields.is_some());
        }
        assert!(scanned > 500, "{scanned}");
    }

    #[test]
    fn lines_with_same_shape_use_one_template() {
        let mut parser = primed_parser();
        let other = LINES[0].replace("[1,\"a\"]", "{\"a\":{\"b\":-5}}").replace("c1", "client 2");
        let fields = parse_line(&mut parser, &other).unwrap();
        assert_eq!(fields.get(Field::Msg), Some(&b"{\"a\":{\"b\":-5}}"[..]));
        assert_eq!(fields.get(Field::Src), Some(&b"\"client 2\""[..]));
        assert_eq!(parser.template_count, LINES.len());
    }

    #[test]
    fn cache_is_bounded_and_cleared_after_many_misses() {
        let mut parser = LineParser::default();
        for n in 0..MAX_TEMPLATES + MAX_MISSES {
            let line = format!(r#"{{"src":"c1","body":{{"x{n}":1,"msg_id":{n}}}}}"#);
            let fields = parse_line(&mut parser, &line).unwrap();
            assert_eq!(fields.get(Field::MsgId), Some(n.to_string().as_bytes()));
            assert_eq!(parser.template_count, MAX_TEMPLATES.min(n + 1));
        }
        parse_line(&mut parser, LINES[0]).unwrap();
        assert_eq!(parser.template_count, 1);
    }

    #[test]
    fn long_templates_are_not_cached() {
        let mut parser = LineParser::default();
        let long = "x".repeat(MAX_TEMPLATE_BYTES);
        parse_line(&mut parser, &format!(r#"{{"src":"c1","body":{{"{long}":1,"msg_id":1}}}}"#))
            .unwrap();
        assert_eq!(parser.template_count, 0);
        parse_line(&mut parser, &format!(r#"{{"src":"c1","body":{{"msg":"{long}"}}}}"#)).unwrap();
        assert_eq!(parser.template_count, 1);
    }
}
