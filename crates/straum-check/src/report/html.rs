//! HTML helpers.

use std::fmt::Write;

/// Escapes text for use in element content and quoted attributes.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            c if c.is_control() && c != '\n' && c != '\t' => escaped.push('\u{fffd}'),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Renders a legend from pairs of CSS class and label.
pub(super) fn render_legend(entries: &[(&str, &str)]) -> String {
    let mut html = String::from("<ul class=\"legend\">");
    for (class, text) in entries {
        let _ = write!(html, "<li><i class=\"{}\"></i>{}</li>", escape(class), escape(text));
    }
    html + "</ul>"
}

/// Renders a titled figure. Content wider than the screen scrolls inside it.
pub(super) fn render_figure(title: &str, legend: &str, content: &str) -> String {
    format!(
        "<figure><figcaption><h3>{}</h3>{legend}</figcaption>\
         <div class=\"scroll\">{content}</div></figure>\n",
        escape(title)
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn markup_and_control_characters_are_escaped() {
        assert_eq!(
            super::escape("<a href='x'>\"&\u{1b}[0m"),
            "&lt;a href=&#39;x&#39;&gt;&quot;&amp;\u{fffd}[0m"
        );
    }
}
