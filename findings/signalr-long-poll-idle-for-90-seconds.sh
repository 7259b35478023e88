#!/usr/bin/env bash
# SignalR of ASP.NET Core 10.0.0 (conda-forge)
#
# Expected: Long polling, SignalR's fallback when a proxy passes neither WebSockets nor events,
# works behind any proxy.
# Actual: If there are no messages, the server responds after 90 seconds. WebSockets and event
# streams send something every 15 seconds, but a poll sends nothing.
#
#   a poll in which nothing happens: 200 after 90 s
#
# Behind a proxy: By default, nginx waits 60 seconds and returns 504. That ends the client's
# connection, permanently unless it was created `withAutomaticReconnect`, so a page that is idle for
# a minute stops updating. Raise the proxy's timeout for these requests, or set
# `LongPolling.PollTimeout` to 25 seconds. Accord recognizes such requests and waits.
#
# The script needs micromamba and curl.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/conda" -p "$work/net" -c conda-forge \
  dotnet-sdk=10.0.100 dotnet-aspnetcore=10.0.0 > log 2>&1
export HOME=$work DOTNET_ROOT=$work/net/lib/dotnet DOTNET_NOLOGO=1 DOTNET_CLI_TELEMETRY_OPTOUT=1

mkdir app
cat > app/app.csproj <<'PROJECT'
<Project Sdk="Microsoft.NET.Sdk.Web">
  <PropertyGroup>
    <TargetFramework>net10.0</TargetFramework>
    <ImplicitUsings>enable</ImplicitUsings>
    <UseAppHost>false</UseAppHost>
  </PropertyGroup>
</Project>
PROJECT
cat > app/Program.cs <<'PROGRAM'
var builder = WebApplication.CreateBuilder(args);
builder.Services.AddSignalR();
var app = builder.Build();
app.MapHub<News>("/news");
app.Run();

class News : Microsoft.AspNetCore.SignalR.Hub { }
PROGRAM
"$DOTNET_ROOT/dotnet" build app -o built -nodeReuse:false -p:UseSharedCompilation=false > log

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
"$DOTNET_ROOT/dotnet" built/app.dll --urls "http://127.0.0.1:$port" > log &
server=$!
hub=http://127.0.0.1:$port/news
until answer=$(curl -sf -X POST "$hub/negotiate?negotiateVersion=1"); do kill -0 "$server"; sleep 0.1; done
id=$(grep -o '"connectionToken":"[^"]*' <<< "$answer" | cut -d '"' -f 4)
curl -sf "$hub?id=$id"  # The first begins the connection, and returns immediately.
curl -sf --data-binary $'{"protocol":"json","version":1}\x1e' "$hub?id=$id"
curl -sf -o log "$hub?id=$id"  # The server has agreed.

seen=$(curl -s -o log -w '%{http_code} after %{time_total}' "$hub?id=$id")
seen="${seen%.*} s"
echo "a poll in which nothing happens: $seen"
[[ $seen = "200 after 90 s" ]]
