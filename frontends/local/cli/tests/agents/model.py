"""A stand-in for OpenAI's Responses and Chat Completions APIs, as a script of upstream.py.

It has Codex append a line to NOTES.md, and has aider rewrite README.md.
"""

import json
import sys

# The second command must fail in Codex's own sandbox.
COMMAND = "echo noted >> NOTES.md; touch /etc/escaped && echo unsandboxed >> NOTES.md"


def respond(status, events):
    body = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
    head = f"HTTP/1.0 {status}\r\ncontent-type: text/event-stream\r\ncontent-length: {len(body)}\r\n"
    sys.stdout.write(f"{head}\r\n{body}")


def response_events(request):
    if any(item.get("type") == "function_call_output" for item in request["input"]):
        item = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Done."}]}
    else:
        arguments = json.dumps({"cmd": COMMAND, "yield_time_ms": 30000})
        item = {"type": "function_call", "call_id": "edit", "name": "exec_command", "arguments": arguments}

    return [
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {"id": "response"}},
    ]


def chat_events(request):
    wants_commit_message = "commit message" in request["messages"][0]["content"]
    text = "Describe the project" if wants_commit_message else "README.md\n```\ndescribed\n```\n"
    message = {"role": "assistant", "content": text}
    choice = {"index": 0, "finish_reason": "stop", "delta": message, "message": message}
    return [{"id": "chat", "model": request["model"], "choices": [choice]}]


request = json.loads(sys.stdin.read() or "null")
if request is None:
    # This makes Codex fall back from a WebSocket to HTTP.
    respond("426 Upgrade Required", [])
elif "input" in request:
    respond("200 OK", response_events(request))
elif request.get("stream"):
    respond("200 OK", chat_events(request))
else:
    body = json.dumps(chat_events(request)[0])
    sys.stdout.write(f"HTTP/1.0 200 OK\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}")
