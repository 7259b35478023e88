"""
Send concurrent requests with the official openai (also Azure), anthropic and ollama clients.

Run it with the base URL as its argument, in an environment that has these packages
(`packaging/install_packages.sh integration`). It prints each client's result in one line of JSON.
"""

import json
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anthropic
import ollama
import openai

ASKED: Any = [{"role": "user", "content": "Well?"}]


def main(url: str) -> None:
    """Make each client's typical calls, with and without streaming."""
    mine = openai.OpenAI(base_url=f"{url}/v1", api_key="k", max_retries=0)
    azures = openai.AzureOpenAI(azure_endpoint=url, api_key="k", api_version="2024-10-21", max_retries=0)
    claude = anthropic.Anthropic(base_url=url, api_key="k", max_retries=0)
    llama = ollama.Client(url)

    def chat(client: Any) -> str:
        response = client.chat.completions.create(model="m", messages=ASKED)
        return str(response.choices[0].message.content)

    def chat_in_parts(client: Any) -> str:
        parts = client.chat.completions.create(model="m", messages=ASKED, stream=True)
        return "".join(part.choices[0].delta.content or "" for part in parts)

    def respond_in_parts() -> str:
        events: Any = mine.responses.create(model="m", input="Well?", stream=True)
        return "".join(each.delta for each in events if each.type == "response.output_text.delta")

    def message() -> str:
        response: Any = claude.messages.create(model="m", max_tokens=9, messages=ASKED)
        return str(response.content[0].text)

    def message_in_parts() -> str:
        with claude.messages.stream(model="m", max_tokens=9, messages=ASKED) as stream:
            return "".join(stream.text_stream)

    def generate_in_parts() -> str:
        return "".join(each["response"] for each in llama.generate("m", "Well?", stream=True))

    questions: dict[str, Callable[[], str]] = {
        "openai chat": lambda: chat(mine),
        "openai chat, in parts": lambda: chat_in_parts(mine),
        "openai responses": lambda: str(mine.responses.create(model="m", input="Well?").output_text),
        "openai responses, in parts": respond_in_parts,
        "openai for Azure": lambda: chat(azures),
        "openai for Azure, in parts": lambda: chat_in_parts(azures),
        "anthropic": message,
        "anthropic, in parts": message_in_parts,
        "ollama chat": lambda: str(llama.chat("m", ASKED)["message"]["content"]),
        "ollama generate, in parts": generate_in_parts,
    }

    def ask(question: Callable[[], str]) -> str:
        try:
            return question()
        except Exception as error:
            return f"{type(error).__name__}: {error}"

    with ThreadPoolExecutor(len(questions)) as pool:
        responses = dict(zip(questions, pool.map(ask, questions.values()), strict=True))
    sys.stdout.write(json.dumps(responses) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
