//! Replays the files in `transcripts/` against the real binary. Lines starting with `>` are input,
//! lines starting with `<` are the exact expected output, and the text after `!` must appear in the
//! next line on stderr. All other lines are comments.

use std::path::Path;

use crate::binary;

#[test]
fn transcripts_match() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
    let mut paths: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        println!("{}", path.display());
        replay(&std::fs::read_to_string(path).unwrap());
    }
}

fn replay(transcript: &str) {
    let lines_with = |prefix: &str| -> Vec<&str> {
        transcript
            .lines()
            .filter_map(|line| line.strip_prefix(prefix))
            .map(str::trim_start)
            .collect()
    };
    let options = lines_with("$ maelstrom-kafka");
    let options: Vec<&str> = options.iter().flat_map(|line| line.split_whitespace()).collect();
    let input = lines_with(">").join("\n") + "\n";
    let output = binary::run_node(&options, input.as_bytes());
    assert_eq!(binary::split_lines(&output.stdout), lines_with("<"));
    let stderr = binary::split_lines(&output.stderr);
    let expected = lines_with("!");
    assert_eq!(stderr.len(), expected.len(), "{stderr:#?}");
    for (line, expected) in stderr.iter().zip(expected) {
        assert!(line.contains(expected), "{line:?} does not contain {expected:?}");
    }
    assert_eq!(output.status.code(), Some(0));
}
