"""A scene as an HTML page that needs no other file and no network."""

import re
from html import escape

from coxless_model.pictures.scene import Scene
from coxless_model.pictures.svg import size, svg

PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>{title}</title>
<style>
:root {{ color-scheme: light dark }}
body {{ color: light-dark(#1f2933, #e4e7eb); background: light-dark(#ffffff, #15191e);
  font: 16px/1.5 Helvetica, Arial, sans-serif; margin: 1.5rem auto; padding: 0 1rem }}
h1, p {{ max-width: 44rem; margin-inline: auto }}
.picture {{ overflow-x: auto }}
.picture svg {{ display: block; margin: auto; width: 100%; height: auto; min-width: {least}px; max-width: {most}px }}
</style>
</head>
<body>
<main>
<h1>{title}</h1>
{paragraphs}
<div class="picture" tabindex="0" role="region" aria-label="Picture">
{picture}</div>
</main>
</body>
</html>
"""


def page(scene: Scene) -> str:
    """The page, with the picture in it."""
    least, most = size(scene)
    paragraphs = "\n".join(f"<p>{marked(each)}</p>" for each in (scene.story, scene.remedy) if each)
    return PAGE.format(title=escape(scene.title), paragraphs=paragraphs, picture=svg(scene), least=least, most=most)


def marked(sentences: str) -> str:
    """The sentences as HTML. What stands between backquotes is code."""
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(sentences))
