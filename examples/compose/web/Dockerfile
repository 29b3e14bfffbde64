ARG PYTHON=python:3
FROM $PYTHON
COPY app.py /app.py
CMD ["python3", "/app.py"]
