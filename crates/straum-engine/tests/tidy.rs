//! The shape of the workspace, asserted: which folder and which crate may depend on which, and how files look. It
//! stands with the engine, which has no dependency of ours, and looks at all crates.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::fs;
use std::path::{Path, PathBuf};

/// The folders of the engine, from the top down: each imports only from those after it.
const ENGINE: &str = "options shared engine disk objects sorted state files read chunk command system errors \
                      offset bytes identity time random lock";

/// The folders of the broker, in the same way.
const BROKER: &str = "cli testing console net api auth cleaner transactions broker cluster groups storage metadata \
                      limits protocol metrics crypto convert";

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().into()
}

/// All Rust files in a folder and in the folders within it, each with its text.
fn rust_files(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            files.push((path, text));
        }
    }
    files
}

/// The folders at the top of a crate that a file names, each with the line. The file is so many folders deep. Tests may import
/// anything.
fn imports(text: &str, depth: usize) -> Vec<(usize, &str)> {
    let roots = ["crate::".to_owned(), "super::".repeat(depth)];
    let mut imports = Vec::new();
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
    for (index, line) in code.lines().enumerate() {
        let line = line.split("//").next().unwrap();
        for path in roots.iter().flat_map(|root| line.split(root.as_str()).skip(1)) {
            let end = path.find(|letter| !matches!(letter, 'a'..='z' | '_'));
            imports.push((index + 1, &path[..end.unwrap_or(path.len())]));
        }
    }
    imports
}

fn no_import_runs_upwards(name: &str, folders: &str) {
    let place = |folder: &str| folders.split_whitespace().position(|other| other == folder);
    let src = crates().join(name).join("src");
    let mut upwards = Vec::new();
    for (file, text) in rust_files(&src) {
        let path = file.strip_prefix(&src).unwrap().with_extension("");
        let modules: Vec<_> = path.iter().map(|module| module.to_str().unwrap()).collect();
        let own = modules[0];
        if ["lib", "main"].contains(&own) || modules.contains(&"tests") {
            continue;
        }
        for (line, imported) in imports(&text, modules.len()) {
            if place(imported).is_none() || place(imported) < place(own) {
                upwards.push(format!("{}:{line}: `{own}` imports `{imported}`", file.display()));
            }
        }
    }
    assert!(
        upwards.is_empty(),
        "{}\nEach folder imports only from those after it in its list, and names the module that defines a thing. Move \
         what is shared down, or hand it over as an argument. A new folder needs a place in the list.",
        upwards.join("\n")
    );
}

#[test]
fn no_import_of_the_engine_runs_upwards() {
    no_import_runs_upwards("straum-engine", ENGINE);
}

#[test]
fn no_import_of_the_broker_runs_upwards() {
    no_import_runs_upwards("straum", BROKER);
}

#[test]
fn no_comment_begins_with_a_riddle() {
    let riddles = ["What ", "Who ", "Those ", "So many "];
    let fuzz = crates().join("../fuzz/fuzz_targets");
    for (file, text) in [crates(), fuzz].iter().flat_map(|folder| rust_files(folder)) {
        for line in text.lines().map(str::trim_start) {
            let comment = line.strip_prefix("/// ").or(line.strip_prefix("//! ")).unwrap_or("");
            let is_riddle = riddles.iter().any(|riddle| comment.starts_with(riddle));
            assert!(!is_riddle, "{}: begin with a noun: {comment}", file.display());
        }
    }
}

/// `Access` finds topics, and checks the client's rights. A handler that looked them up itself could forget that.
#[test]
fn handlers_of_requests_find_topics_only_where_rights_are_checked() {
    let folder = crates().join("straum/src/api");
    for (path, text) in rust_files(&folder) {
        for way in [
            "image.topic(",
            "image().topic(",
            "image.topic_by_id(",
            "image().topic_by_id(",
            "image.topics_from(",
            "image().topics_from(",
        ] {
            assert!(!text.contains(way), "{} has {way}, and not `Access`", path.display());
        }
    }
}

/// A wrong answer to "which storage mode is this?" would pass every test on a disk.
#[test]
fn handlers_and_connections_neither_know_the_storage_mode_nor_mutate_the_broker() {
    for module in ["api", "auth", "net"] {
        for (path, text) in rust_files(&crates().join("straum/src").join(module)) {
            for forbidden in ["membership(", "SharedJournal", "is_shared", "&mut Broker"] {
                assert!(!text.contains(forbidden), "{} has {forbidden}", path.display());
            }
        }
    }
}

#[test]
fn every_file_opens_by_saying_what_it_is() {
    let files = rust_files(&crates());
    assert!(files.len() > 10);
    for (file, text) in files {
        assert!(text.starts_with("//! "), "{}", file.display());
    }
}

/// The names in the `[dependencies]` of a crate.
fn dependencies(name: &str) -> Vec<String> {
    let manifest = fs::read_to_string(crates().join(name).join("Cargo.toml")).unwrap();
    let section = manifest.split_once("[dependencies]\n").unwrap().1;
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    lines.filter_map(|line| Some(line.split_once([' ', '='])?.0.to_owned())).collect()
}

#[test]
fn the_engine_depends_on_files_a_checksum_and_maps_and_nothing_else() {
    for name in dependencies("straum-engine") {
        assert!(
            ["bytes", "crc32fast", "foldhash", "hashbrown", "memmap2", "rustix"]
                .contains(&name.as_str()),
            "{name}"
        );
    }
}

fn no_file_of_the_engine_says(words: &[&str], is_free: impl Fn(&str) -> bool) {
    for (file, text) in rust_files(&crates().join("straum-engine/src")) {
        let path = file.to_string_lossy();
        let said = words.iter().find(|word| !is_free(&path) && text.contains(**word));
        assert_eq!(said, None, "{path}");
    }
}

#[test]
fn the_engine_asks_for_the_time_and_for_chance_in_one_place() {
    let free = ["system.rs", "files/real.rs", "tests", "options.rs"];
    no_file_of_the_engine_says(
        &["std::time", "std::fs", "std::net", "std::thread", "serde", "rustix", "getrandom"],
        |path| free.iter().any(|name| path.contains(name)),
    );
}

#[test]
fn the_shared_journal_has_no_clock_no_files_no_network_and_no_threads() {
    no_file_of_the_engine_says(
        &["std::time", "std::fs", "std::io", "std::net", "std::thread", "serde", "rustix"],
        |path| !path.contains("src/shared"),
    );
}

/// The crates that measure or judge share no code with a node, nor one node with the other.
#[test]
fn no_crate_needs_another_but_the_node_its_engine() {
    let crates: Vec<_> = fs::read_dir(crates()).unwrap().map(|entry| entry.unwrap()).collect();
    let names = crates.iter().map(|entry| entry.file_name().into_string().unwrap());
    let names: Vec<String> = names.collect();
    let mut pairs = Vec::new();
    for name in &names {
        let ours = dependencies(name).into_iter().filter(|needed| names.contains(needed));
        pairs.extend(ours.map(|needed| (name.clone(), needed)));
    }
    pairs.sort_unstable();
    let engine = "straum-engine".to_owned();
    let users = ["maelstrom-kafka", "straum"];
    assert_eq!(pairs, users.map(|user| (user.to_owned(), engine.clone())));
}

#[test]
fn every_dependency_has_its_reason_beside_it() {
    for entry in fs::read_dir(crates()).unwrap() {
        let manifest = fs::read_to_string(entry.unwrap().path().join("Cargo.toml")).unwrap();
        let sections = manifest.split("\n[").filter(|section| section.contains("dependencies]\n"));
        let lines = sections.flat_map(|section| section.lines().skip(1));
        for line in lines.filter(|line| line.contains(" = ")) {
            assert!(line.contains("path = ") || line.contains(" # "), "{line}");
        }
    }
}
