// Datasette's own pages lack some labels that a screen reader needs. Our pages use no script.
document.documentElement.lang ||= "en";
addEventListener("load", () =>
  setTimeout(() => {
    const labels = {
      "[name^=_filter_column]": "Column",
      "[name^=_filter_op]": "Comparison",
      "[name^=_filter_value]": "Value",
      "select[name=_sort]": "Sort by",
      "textarea, .cm-content": "SQL",
    };
    for (const [selector, label] of Object.entries(labels)) {
      for (const field of document.querySelectorAll(selector)) field.ariaLabel ||= label;
    }
    for (const box of document.querySelectorAll(".table-wrapper, .cm-scroller")) box.tabIndex = 0;
    // Datasette's formatter breaks blob literals, and takes a backslash in a string for an escape.
    const sql = document.querySelector("#sql-editor, #sql-query")?.textContent ?? "";
    if (/\\|(^|[\s(,=])x'[0-9a-f]*'/i.test(sql)) document.querySelector("#sql-format")?.remove();
  }),
);
// Datasette 0.65 takes every <details> for a menu, and closes it on a click elsewhere.
let unfolded = [];
addEventListener("click", () => (unfolded = document.querySelectorAll(".cursus-note[open], .metadata-description [open]")), true);
addEventListener("click", () => unfolded.forEach((details) => (details.open = true)));
